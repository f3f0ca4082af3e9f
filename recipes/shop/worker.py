"""The shop's worker, which uses the blocking clients. Any number of workers may ship orders."""

import logging
import os
import signal
import sys
import time
from typing import Any

import database

from lock_manager.blocking import LockClient
from message_queue.blocking import QueueClient
from secure_store.blocking import SecureClient

log = logging.getLogger("worker")


def book_parcel(order: dict[str, Any], api_key: str) -> str:
    """Imitate a request to a carrier, and return the tracking number.

    A worker can die before it records the result. A real request therefore needs the order's ID as
    its idempotency key.
    """
    time.sleep(0.1)
    return f"PARCEL-{order['order_id'][:8]}"


def ship(order: dict[str, Any], locks: LockClient, store: SecureClient) -> None:
    """Ship an order once, even if the queue delivers it again while another worker has it."""
    order_id = order["order_id"]
    # The wait outlasts the lease of a worker that was killed, which is 10 s.
    with locks.lock(f"order:{order_id}", wait=30):
        if database.find_tracking(order_id) is None:
            tracking = book_parcel(order, store.get("shop/carrier-key").value)
            database.add_shipment(order_id, tracking)
            log.info("shipped order %s as %s", order_id, tracking)


def main() -> None:
    """Ship orders until SIGTERM or Ctrl-C."""
    logging.basicConfig(level=logging.INFO, format="%(name)s: %(message)s")
    # Exiting through the `with` blocks releases the lock, and returns the message to its queue.
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: sys.exit())
    with LockClient() as locks, QueueClient() as queue, SecureClient() as store:
        if jwt_file := os.environ.get("SHOP_JWT_FILE"):
            store.login_jwt("shop", jwt_file=jwt_file)
        log.info("waiting for orders")
        # A failed order waits for 2, 4, 8 and 16 s, and then moves to `orders.dead`.
        for message in queue.consume("orders"):
            try:
                with message:
                    ship(message.body, locks, store)
            except Exception:
                log.exception("attempt %d of message %s failed", message.attempt, message.id)


if __name__ == "__main__":
    main()
