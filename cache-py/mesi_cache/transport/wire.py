"""What travels on a link: the core's messages, and what only people ask."""

from __future__ import annotations

from typing import Literal

import msgspec

from mesi_cache.core.messages import Message


class AskEntry(msgspec.Struct, frozen=True, array_like=True, tag="AskEntry"):
    """GET /directory, passed on to the key's home."""

    key: str
    request: int


class TellEntry(msgspec.Struct, frozen=True, array_like=True, tag="TellEntry"):
    """The home's entry as JSON."""

    request: int
    entry: bytes


class Anew(msgspec.Struct, frozen=True, array_like=True, tag="Anew"):
    """What follows on this link is of the sender's next life, which began without a restart."""

    incarnation: int


class AskChange(msgspec.Struct, frozen=True, array_like=True, tag="AskChange"):
    """POST /admin/join or /admin/leave, passed on to the member that decides."""

    kind: Literal["join", "leave"]
    url: str
    lost: bool
    request: int


class TellChange(msgspec.Struct, frozen=True, array_like=True, tag="TellChange"):
    """Its answer: a status and a body."""

    request: int
    status: int
    body: bytes


class Watch(msgspec.Struct, frozen=True, array_like=True, tag="Watch"):
    """Somebody looks at the sender's page: tell him what happens here, for the next seconds."""


class Changed(msgspec.Struct, frozen=True):
    """What has become of a node's line: M, E, S or I. `by`: the node that has taken it away."""

    node: str
    key: str
    before: str
    after: str
    by: str = ""


class Spans(msgspec.Struct, frozen=True):
    """How long calls took that were answered in the last second, in milliseconds."""

    p50: float
    p99: float


class Figures(msgspec.Struct, frozen=True):
    """What a node counts since its start, and its latest latencies (null: there were no calls).
    With another `epoch` it holds none of the lines that it had before."""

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
    """What has happened at the sender. `more`: lines that have changed and are not told."""

    changes: tuple[Changed, ...]
    more: int
    figures: Figures | None


class AskLines(msgspec.Struct, frozen=True, array_like=True, tag="AskLines"):
    """GET /copies, passed on to every member."""

    search: str
    after: str
    request: int


class TellLines(msgspec.Struct, frozen=True, array_like=True, tag="TellLines"):
    """The sender's first lines of those, and how many such keys of which it is home have copies."""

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
