"""A consumer that uses the queue's own client, as in recipes/work_queue.py."""

from message_queue.blocking import QueueError

from . import database
from .clients import queue


def main() -> None:
    """Send mail forever."""
    for message in queue.consume("mail", visibility=10):
        try:
            with message:
                database.record_delivery(message.body)
        except QueueError as error:
            print(f"mail {message.body} may be delivered again: {error}")


if __name__ == "__main__":
    main()
