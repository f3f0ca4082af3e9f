"""The conversion of a client's arguments into the fields of a request."""

import hashlib
from collections.abc import Iterable, Mapping
from typing import Any
from urllib.parse import quote

from msgspec import Raw

from message_queue.client import tracing
from message_queue.client.errors import invalid_argument
from message_queue.vendor.nodekit.client.arguments import Duration, merge_milliseconds
from message_queue.vendor.nodekit.formats.json_codec import argument_to_json, to_json


def check_name(name: str, argument: str) -> str:
    """Return a name if it is a valid string, or raise `InvalidArgument`."""
    if not isinstance(name, str):
        raise invalid_argument(f"{argument} must be a string, got {type(name).__name__}")
    if not name.isascii():
        argument_to_json(name, argument)  # This rejects lone surrogates.
    return name


def quote_name(name: str, argument: str) -> str:
    """Return a name as a segment of a URL's path, or raise `InvalidArgument`."""
    if not check_name(name, argument):
        raise invalid_argument(f"{argument} must not be empty")
    return quote(name, safe="")


def hash_batch_key(key: str, message_count: int) -> str:
    """Return the common prefix of the idempotency keys of a batch's messages.

    A hash leaves room for each message's position, however long the key is. It also keeps the batch
    "a" from colliding with a single message whose key is "a-0".

    A node deduplicates each message separately. With the count in the prefix, two batches share
    either all their keys or none, so a batch is never stored in part.
    """
    if not check_name(key, "idempotency_key"):
        raise invalid_argument("idempotency_key must not be empty")
    return f"{hashlib.sha256(key.encode()).hexdigest()[:32]}-{message_count}"


def encode_value(value: Any, argument: str) -> Any:
    """Prepare a value for a request, or raise `TypeError` or `ValueError` if it is not JSON."""
    if type(value) is int or (type(value) is str and value.isascii()):
        return value
    return Raw(to_json(value, argument))


def encode_argument(value: object, argument: str) -> Any:
    """Do the same as `encode_value` for an argument that no consumer reads, such as a priority."""
    return Raw(argument_to_json(dict(value) if isinstance(value, Mapping) else value, argument))


def list_bodies(bodies: Iterable[Any]) -> list[Any]:
    """Return the bodies of a batch, or raise `InvalidArgument` if they look like one body."""
    if isinstance(bodies, str | bytes | bytearray | memoryview | Mapping):
        raise invalid_argument(f"bodies must be a list of bodies, got one {type(bodies).__name__}")
    return list(bodies)


def message_options(
    headers: Mapping[str, Any] | None,
    delay: Duration | None,
    delay_ms: int,
    priority: int,
    ttl: Duration | None,
    ttl_ms: int | None,
    group_id: str | None,
) -> dict[str, Any]:
    """Return the request fields for the options of a message that differ from their defaults."""
    fields: dict[str, Any] = {}
    if (all_headers := tracing.inject(headers)) is not None:
        plain = dict(all_headers) if isinstance(all_headers, Mapping) else all_headers
        fields["headers"] = encode_value(plain, "headers")
    # Omit only the integer 0. Values such as False and 0.0 must be validated.
    if delay is not None or delay_ms or type(delay_ms) is not int:
        fields["delay_ms"] = merge_milliseconds("delay", delay, delay_ms, 0)
    if priority or type(priority) is not int:
        fields["priority"] = encode_argument(priority, "priority")
    if ttl is not None or ttl_ms is not None:
        fields["ttl_ms"] = merge_milliseconds("ttl", ttl, ttl_ms)
    if group_id is not None:
        fields["group_id"] = encode_argument(group_id, "group_id")
    return fields
