"""The Celery application, which reaches the queue through its SQS API."""

from celery import Celery

from . import database

app = Celery("shop")
app.config_from_object(f"{__package__}.settings", namespace="CELERY")


@app.task  # type: ignore[untyped-decorator]  # Celery has no type information.
def ship(order: int) -> None:
    """Ship an order."""
    database.record_delivery(order)
