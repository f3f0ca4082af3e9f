"""A work queue with retries and a dead letter queue.

Usage:

    python work_queue.py add ana@example.org budi@example.org
    python work_queue.py work       # run a worker; start as many as you like
    python work_queue.py dead       # list the messages that failed too many times
    python work_queue.py again      # requeue those messages after you have fixed the cause
"""

import signal
import sys

from message_queue.blocking import QueueClient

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


def run_worker(queue: QueueClient) -> None:
    """Process messages, and retry failed ones with backoff. SIGTERM lets the current one finish."""
    signal.signal(signal.SIGTERM, lambda *_: queue.stop_consuming())
    queue.create_queue(QUEUE, max_deliveries=MAX_ATTEMPTS)
    for message in queue.consume(QUEUE, prefetch=1, retry_delay=RETRY_DELAY_S):
        try:
            # The message stays leased to this worker, and is acknowledged when the block ends.
            with message:
                send_mail(message.body)
        except Exception as error:  # noqa: BLE001 - a failed job must not end the worker
            print(f"attempt {message.attempt}: {error}", flush=True)


def main(command: str, *addresses: str) -> None:
    """Run one of the commands listed in the module docstring."""
    with QueueClient() as queue:  # The URLs come from MESSAGE_QUEUE_URL.
        if command == "add":
            queue.produce_many(QUEUE, addresses)
        elif command == "work":
            run_worker(queue)
        elif command == "dead":
            for message in queue.peek(f"{QUEUE}.dead", max=100):
                print(f"{message.body}: {message.nack_reason}")
        elif command == "again":
            print("requeued:", queue.redrive(QUEUE).moved)
        else:
            sys.exit(__doc__)


if __name__ == "__main__":
    try:
        main(*(sys.argv[1:] or ["help"]))
    except KeyboardInterrupt:
        pass
