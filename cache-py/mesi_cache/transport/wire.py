"""Everything that is sent between peers: the core's messages and administrative ones."""

from __future__ import annotations

from typing import Literal

import msgspec

from mesi_cache.core.messages import Message


class AskEntry(msgspec.Struct, frozen=True, array_like=True, tag="AskEntry"):
    """A `GET /directory` request, forwarded to the key's home."""

    key: str
    request: int


class TellEntry(msgspec.Struct, frozen=True, array_like=True, tag="TellEntry"):
    """The home's directory entry as JSON."""

    request: int
    entry: bytes


class Anew(msgspec.Struct, frozen=True, array_like=True, tag="Anew"):
    """A notice that all further messages on this connection belong to a new incarnation."""

    incarnation: int


class AskChange(msgspec.Struct, frozen=True, array_like=True, tag="AskChange"):
    """A `POST /admin/join` or `/admin/leave` request, forwarded to the coordinator."""

    kind: Literal["join", "leave"]
    url: str
    lost: bool
    request: int


class TellChange(msgspec.Struct, frozen=True, array_like=True, tag="TellChange"):
    """The coordinator's HTTP status and body."""

    request: int
    status: int
    body: bytes


class Watch(msgspec.Struct, frozen=True, array_like=True, tag="Watch"):
    """A request to send `Activity` for the next few seconds, because a dashboard is open."""


class Changed(msgspec.Struct, frozen=True):
    """A change of a line's MESI state. `by` is the node whose write invalidated the line."""

    node: str
    key: str
    before: str
    after: str
    by: str = ""


class Spans(msgspec.Struct, frozen=True):
    """Latency percentiles of the last second, in milliseconds."""

    p50: float
    p99: float


class Figures(msgspec.Struct, frozen=True):
    """A node's counters since it started, and its recent latencies (null without requests).

    A change of `epoch` means that the node has dropped all of its lines.
    """

    epoch: int
    lines: int
    capacity: int
    hits: int
    misses: int
    writes: int
    invalidations_received: int
    evictions: int
    hit_ms: Spans | None
    miss_ms: Spans | None
    write_ms: Spans | None


class Seen(msgspec.Struct, frozen=True, array_like=True, tag="Seen"):
    """Recent line changes at the sender. `more` counts the changes that were omitted."""

    changes: tuple[Changed, ...]
    more: int
    figures: Figures | None


class AskLines(msgspec.Struct, frozen=True, array_like=True, tag="AskLines"):
    """A `GET /copies` request, forwarded to every member."""

    search: str
    after: str
    request: int


class TellLines(msgspec.Struct, frozen=True, array_like=True, tag="TellLines"):
    """The sender's first matching lines.

    `at_home` counts the matching keys that have the sender as their home and are cached anywhere.
    """

    request: int
    lines: dict[str, str]  # key -> M, E or S
    at_home: int


Wire = (
    Message
    | AskEntry
    | TellEntry
    | Anew
    | AskChange
    | TellChange
    | Watch
    | Seen
    | AskLines
    | TellLines
)
