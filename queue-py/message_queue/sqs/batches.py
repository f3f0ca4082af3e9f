"""Validation and results that all SQS batch actions share.

A batch has up to ten entries with distinct IDs. Each entry succeeds or fails independently.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec import Struct

from message_queue.sqs.errors import SqsError, batch_too_long
from message_queue.sqs.messages import MAX_MESSAGE_BYTES

MAX_ENTRIES: Final = 10
_ID: Final = re.compile(r"[A-Za-z0-9_-]{1,80}", re.ASCII)


class ErrorEntry(Struct):
    """The result of an entry that failed."""

    Id: str
    Code: str
    Message: str
    SenderFault: bool = True


class BatchResult(Struct):
    """The response to a batch action."""

    Successful: Sequence[object]
    Failed: Sequence[ErrorEntry]


def error_entry(entry_id: str, error: SqsError) -> ErrorEntry:
    """Return the result for an entry that failed with `error`."""
    return ErrorEntry(entry_id, error.code, error.message, error.status < 500)


def check_total_size(sizes: Iterable[int], max_bytes: int = MAX_MESSAGE_BYTES) -> None:
    """Raise `SqsError` if the messages of a batch are together larger than one may be."""
    size = sum(sizes)
    if size > max_bytes:
        raise batch_too_long(max_bytes, size)


def check_entries(ids: Sequence[str], action: str) -> None:
    """Raise `SqsError` if a batch is empty or too large, or has invalid or duplicate IDs."""
    if not ids:
        raise SqsError(
            "EmptyBatchRequest",
            f"There should be at least one {action}BatchRequestEntry in the request.",
        )
    for entry_id in ids:
        if _ID.fullmatch(entry_id) is None:
            raise SqsError(
                "InvalidBatchEntryId",
                "A batch entry id can only contain alphanumeric characters, hyphens and "
                "underscores. It can be at most 80 letters long.",
            )
    seen: set[str] = set()
    for entry_id in ids:
        if entry_id in seen:
            raise SqsError("BatchEntryIdsNotDistinct", f"Id {entry_id} repeated.")
        seen.add(entry_id)
    if len(ids) > MAX_ENTRIES:
        raise SqsError(
            "TooManyEntriesInBatchRequest",
            f"Maximum number of entries per request are {MAX_ENTRIES}. You have sent {len(ids)}.",
        )
