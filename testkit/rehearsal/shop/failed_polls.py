"""A workaround that keeps a Celery worker polling after a poll of the queue has failed.

kombu 5.7 represents a failed poll as an empty list, but then reads it as a dict. The resulting
`AttributeError` either ends the worker, or leaves it running without any further poll.
"""

from typing import Any

from kombu.asynchronous.aws.sqs.connection import AsyncSQSConnection
from vine import transform


def treat_failed_polls_as_empty() -> None:
    """Patch kombu. Call this once, in the module that creates the Celery application."""
    connection_class: Any = AsyncSQSConnection
    original = connection_class.receive_message

    def receive_message(*args: Any, callback: Any, **kwargs: Any) -> Any:
        return original(*args, callback=transform(lambda result: result or {}, callback), **kwargs)

    connection_class.receive_message = receive_message
