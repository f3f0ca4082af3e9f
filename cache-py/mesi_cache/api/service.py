"""The interface through which the HTTP handlers use the node without importing it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple, Protocol

from mesi_cache.api.cluster_responses import (
    CopiesResponse,
    DirectoryResponse,
    MembershipResult,
    MembersResponse,
)
from mesi_cache.core.records import Operation, WriteId
from mesi_cache.core.step import Found, Missing, Response, Unavailable, WriteResult
from mesi_cache.vendor.nodekit.http.health import MonitoredNode


class KeyPage(NamedTuple):
    """One page of a key listing. `next_cursor` is None after the last page."""

    keys: list[str]
    next_cursor: str | None
    listed_ms: Mapping[str, float]  # When each home listed its part, by its own clock.


class BulkDeletion(NamedTuple):
    """The result of deleting a page's uncached keys."""

    deleted: int
    remaining: list[str]  # The keys that may still have a value.
    is_exact: bool  # False if a home may have deleted more values than `deleted` includes.


class Listener(Protocol):
    """The receiver of one response. An `asyncio.Future` satisfies this protocol."""

    def done(self) -> bool:
        """Return whether the response is no longer needed."""

    def set_result(self, response: Response, /) -> None:
        """Deliver the response. The node calls this at most once, and only if `done()` is false."""


class Service(MonitoredNode, Protocol):
    """The operations that HTTP handlers can request from the node."""

    @property
    def name(self) -> str:
        """This member's name."""

    @property
    def store(self) -> str:
        """The parts of `--store` that all members must share."""

    @property
    def is_joining_outdated_cluster(self) -> bool:
        """Whether `--join` leads to a node whose release is too old for a link."""

    def lookup(self, key: str) -> Found | None:
        """Return a cache hit without sending any message, or None on a miss."""

    def begin(
        self,
        key: str,
        operation: Operation | None,
        listener: Listener,
        write_id: WriteId | None = None,
    ) -> None:
        """Start a read (if `operation` is None) or a write without an idempotency key.

        `listener` gets the response within 5 s, possibly before this method returns. The operation
        continues even if the listener is no longer waiting.
        """

    async def read(self, key: str) -> Found | Missing | Unavailable:
        """Read `key` from this cache or from its home, within 5 s."""

    async def change(
        self,
        key: str,
        operation: Operation,
        idempotency_key: str | None = None,
        write_id: WriteId | None = None,
    ) -> WriteResult | Unavailable:
        """Apply `operation` exactly once, and return within 5 s.

        The write continues if the caller is canceled. A retry with the same `idempotency_key` on
        any node returns the original result. `write_id` is used only without that key.
        """

    async def read_many(self, keys: Sequence[str]) -> list[Found | Missing | Unavailable]:
        """Read several keys, with one round trip to each home."""

    async def change_many(
        self, changes: Sequence[tuple[str, Operation]], write_ids: Sequence[WriteId] = ()
    ) -> list[WriteResult | Unavailable]:
        """Apply several writes, with one round trip to each home, in order for each key."""

    async def cancel_writes(
        self, keys: Sequence[str], write_ids: Sequence[WriteId]
    ) -> list[WriteResult | Unavailable] | None:
        """Cancel the write of each key, unless it has been applied.

        Returns:
            The outcome of each write, with the status "absent" if the write will never be applied.
            The result is None if the cluster keeps no backups.
        """

    async def list_keys(self, prefix: str, cursor: str) -> KeyPage | Unavailable:
        """Return a page of the cluster's keys that start with `prefix`. The first cursor is "".

        Raises:
            ListingUnsupportedError: The backing store cannot list its keys.
        """

    async def delete_uncached(self, page: KeyPage) -> BulkDeletion:
        """Delete in bulk those keys of a page that need no invalidation."""

    async def lines(self, limit: int, after: int) -> bytes:
        """Return the body of `GET /lines`."""

    async def directory(self, key: str) -> DirectoryResponse | Unavailable:
        """Return the directory entry of `key` from its home."""

    async def copies(self, search: str, after: str) -> CopiesResponse:
        """Return the body of `GET /copies`."""

    def members(self) -> MembersResponse:
        """Return the body of `GET /members`."""

    async def change_members(
        self, kind: Literal["join", "leave"], url: str, *, lost: bool
    ) -> MembershipResult:
        """Add or remove the member at `url`, and return an HTTP status and body."""

    def warnings(self) -> Sequence[str]:
        """Return descriptions of problems that do not prevent the node from serving."""
