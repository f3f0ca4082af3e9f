"""A work queue with retries and a dead letter queue.

Usage:

    python work_queue.py add ana@example.org budi@example.org
    python work_queue.py work       # run a worker; start as many as you like
    python work_queue.py dead       # list the messages that failed too many times
    python work_queue.py again      # requeue those messages after you have fixed the cause
"""

import json
import os
import sys
import urllib.request
from typing import Any

from message_queue.blocking import QueueClient

URLS = os.environ.get("MESSAGE_QUEUE_URL", "http://127.0.0.1:8000").split(",")
QUEUE = "mails"
MAX_ATTEMPTS = 3
RETRY_DELAY_S = 4  # The delay doubles, so three attempts outlast an outage of up to 12 seconds.


def send_mail(address: str) -> None:
    """Send one email. Replace this function with your own code, and make it idempotent.

    The same message is delivered again if the worker crashes, or if this function fails after it
    has already taken effect.
    """
    if "@" not in address:
        raise ValueError(f"{address} is not an email address")
    print(f"sent to {address}", flush=True)


def run_worker() -> None:
    """Process messages forever, and retry failed ones with exponential backoff."""
    http_request("PUT", f"/queues/{QUEUE}", {"max_deliveries": MAX_ATTEMPTS})
    with QueueClient(URLS) as queue:
        for message in queue.consume(QUEUE, prefetch=1, retry_delay=RETRY_DELAY_S):
            try:
                # The message stays leased to this worker, and is acknowledged when the block ends.
                with message:
                    send_mail(message.body)
            except Exception as error:  # noqa: BLE001 - a failed job must not end the worker
                print(f"attempt {message.attempt}: {error}", flush=True)


def enqueue(addresses: list[str]) -> None:
    """Add one message to the queue for each email address."""
    with QueueClient(URLS) as queue:
        queue.produce_many(QUEUE, addresses)


def print_dead_letters() -> None:
    """Print up to 100 messages from the dead letter queue, each with the reason it is there."""
    for message in http_request("GET", f"/queues/{QUEUE}.dead/peek?max=100")["messages"]:
        print(f"{message['body']}: {message['reason']}")


def http_request(method: str, path: str, body: object = None) -> Any:
    """Call the HTTP API directly, for operations that the client has no method for."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(URLS[0] + path, data, method=method)
    with urllib.request.urlopen(request, timeout=10) as response:
        return json.load(response)


def main(command: str, *addresses: str) -> None:
    """Run one of the commands listed in the module docstring."""
    if command == "add":
        enqueue(list(addresses))
    elif command == "work":
        run_worker()
    elif command == "dead":
        print_dead_letters()
    elif command == "again":
        print(http_request("POST", f"/queues/{QUEUE}/redrive"))
    else:
        sys.exit(__doc__)


if __name__ == "__main__":
    try:
        main(*(sys.argv[1:] or ["help"]))
    except KeyboardInterrupt:
        pass
