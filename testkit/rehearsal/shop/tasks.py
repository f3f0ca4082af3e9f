"""The Celery application, which reaches the queue through its SQS API."""

import functools
import threading

from celery import Celery

from . import database
from .failed_polls import treat_failed_polls_as_empty

treat_failed_polls_as_empty()
app = Celery("shop")
app.config_from_object(f"{__package__}.settings", namespace="CELERY")
_producer_lock = threading.Lock()


@app.task  # type: ignore[untyped-decorator]  # Celery has no type information.
def ship(order: int) -> None:
    """Ship an order."""
    database.record_delivery(order)


def submit(order: int) -> None:
    """Send an order to the workers. boto3 retries a failed request."""
    with _producer_lock:
        ship.apply_async([order], producer=_get_producer(), retry=False)


@functools.cache
def _get_producer() -> object:
    # After each error, Celery's own pool loads a new boto3 session, which takes many megabytes.
    return app.amqp.Producer(app.connection_for_write())
