"""Everything that is sent between peers: the core's messages and administrative ones.

Tags are part of the peer protocol, which is why some differ from their class names.
"""

from typing import Literal

import msgspec

from mesi_cache.core.directory.invalidations import Invalidation
from mesi_cache.core.messages import Message


class EntryRequest(msgspec.Struct, frozen=True, array_like=True, tag="AskEntry"):
    """A `GET /directory` request, forwarded to the key's home."""

    key: str
    request_id: int


class EntryResponse(msgspec.Struct, frozen=True, array_like=True, tag="TellEntry"):
    """The home's directory entry as JSON."""

    request_id: int
    entry: bytes


class NewEpoch(msgspec.Struct, frozen=True, array_like=True, tag="Anew"):
    """A notice that all further messages on this connection belong to a new epoch."""

    epoch: int


class MembershipRequest(msgspec.Struct, frozen=True, array_like=True, tag="AskChange"):
    """A `POST /admin/join` or `/admin/leave` request, forwarded to the coordinator."""

    kind: Literal["join", "leave"]
    url: str
    lost: bool
    request_id: int


class MembershipResponse(msgspec.Struct, frozen=True, array_like=True, tag="TellChange"):
    """The coordinator's HTTP status and body."""

    request_id: int
    status: int
    body: bytes


class VerifyRequest(msgspec.Struct, frozen=True, array_like=True, tag="VerifyRequest"):
    """The coordinator's request to verify or clean up the stored rows before a change."""

    request_id: int


class VerifyResponse(msgspec.Struct, frozen=True, array_like=True, tag="VerifyResponse"):
    """The reply to a `VerifyRequest`. It is negative if the verification is unfinished."""

    request_id: int
    has_passed: bool


class Watch(msgspec.Struct, frozen=True, array_like=True, tag="Watch"):
    """A request to send `Activity` for the next few seconds, because a dashboard is open."""


class LineChange(msgspec.Struct, frozen=True):
    """A change of a line's MESI state. `by` is the node whose request invalidated the line."""

    node: str
    key: str
    before: str
    after: str
    by: str = ""


class Percentiles(msgspec.Struct, frozen=True):
    """Latency percentiles of the last second, in milliseconds."""

    p50: float
    p99: float


class NodeStats(msgspec.Struct, frozen=True):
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
    hit_ms: Percentiles | None
    miss_ms: Percentiles | None
    write_ms: Percentiles | None
    near_clients: int
    near_copies: int
    near_hits: int
    clock_ms: float  # The node's monotonic clock.
    disk_eviction_age_ms: float | None  # Since it last evicted for lack of disk space.
    # Those that the node has made as a home, newest first. A node of 0.8.0 does not send the field.
    invalidations: list[Invalidation] | None = None


class Activity(msgspec.Struct, frozen=True, array_like=True, tag="Seen"):
    """Recent line changes at the sender. `omitted` counts the changes that did not fit."""

    changes: tuple[LineChange, ...]
    omitted: int
    stats: NodeStats | None


class LinesRequest(msgspec.Struct, frozen=True, array_like=True, tag="AskLines"):
    """A `GET /copies` request, forwarded to every member."""

    search: str
    after: str
    request_id: int


class LinesResponse(msgspec.Struct, frozen=True, array_like=True, tag="TellLines"):
    """The sender's first matching lines.

    `home_key_count` is the number of matching keys that have the sender as their home and are
    cached on any node.
    """

    request_id: int
    lines: dict[str, str]  # key -> M, E or S
    home_key_count: int


class KeysRequest(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A request for the receiver's first stored keys above `after` that start with `prefix`."""

    prefix: str
    after: str
    request_id: int
    scope: str = ""  # The sender's assignment of keys to members, which must be the receiver's too.


class KeysResponse(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The sender's matching keys, or None while keys are moving between members."""

    request_id: int
    keys: list[str] | None
    listed_ms: float = 0.0  # The sender's clock.


class DeleteRequest(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A request to delete those of the receiver's keys that no node has cached."""

    request_id: int
    keys: list[str]
    listed_ms: float  # From the receiver's `KeysResponse`.


class DeleteResponse(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The number of deleted values and the remaining keys, or None if the outcome is unknown."""

    request_id: int
    result: tuple[int, list[str]] | None


class StartRecord(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The latest start of the receiver that the sender has recorded durably, or 0."""

    incarnation: int


# Each of these requests gets one response, which repeats its `request_id`.
Query = (
    EntryRequest | MembershipRequest | VerifyRequest | LinesRequest | KeysRequest | DeleteRequest
)
QueryResponse = (
    EntryResponse
    | MembershipResponse
    | VerifyResponse
    | LinesResponse
    | KeysResponse
    | DeleteResponse
)
WireMessage = Message | Query | QueryResponse | NewEpoch | Watch | Activity | StartRecord
