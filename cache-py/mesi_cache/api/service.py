"""The node, as its HTTP handlers know it: the api never imports it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, Protocol

from mesi_cache.core.records import Operation
from mesi_cache.core.step import Found, Missing, Response, Unavailable, WriteResult
from mesi_cache.vendor.nodekit.http.health import MonitoredNode


class Listener(Protocol):
    """Who waits for an answer; a future of asyncio's is one."""

    def done(self) -> bool:
        """Nobody waits any longer."""

    def set_result(self, answer: Response, /) -> None:
        """Called at most once, and not if `done`."""


class Service(MonitoredNode, Protocol):
    """What a handler may ask of the node."""

    @property
    def name(self) -> str:
        """Of this member."""

    def lookup(self, key: str) -> Found | None:
        """A hit, at once and without any message; None if the line cannot be shown now."""

    def begin(self, key: str, operation: Operation | None, listener: Listener) -> None:
        """Start a read (`operation` None) or change that has no name. Its answer is told within
        5 s, maybe before this returns; it goes on if nobody listens any longer."""

    async def read(self, key: str) -> Found | Missing | Unavailable:
        """The value of `key`, from this cache or its home; answered within 5 s."""

    async def change(
        self, key: str, operation: Operation, name: str | None = None
    ) -> WriteResult | Unavailable:
        """Do `operation` once; answered within 5 s. It goes on if the caller leaves. Asked for
        again under the same `name`, on any node, it is answered as before."""

    async def read_many(self, keys: Sequence[str]) -> list[Found | Missing | Unavailable]:
        """Like `lookup`, then `read`, of each; one round to each home."""

    async def change_many(
        self, changes: Sequence[tuple[str, Operation]]
    ) -> list[WriteResult | Unavailable]:
        """Like `change` of each, in this order where keys are the same; one round to each home."""

    async def lines(self, most: int, after: int) -> bytes:
        """The body of GET /lines: those that hold a slot, least recently used first."""

    async def directory(self, key: str) -> dict[str, object] | Unavailable:
        """The home's entry of `key`, wherever the home is."""

    async def copies(self, search: str, after: str) -> dict[str, object]:
        """The body of GET /copies."""

    def members(self) -> dict[str, object]:
        """The body of GET /members."""

    async def change_members(
        self, kind: Literal["join", "leave"], url: str, *, lost: bool
    ) -> tuple[int, dict[str, object]]:
        """An operator wants `url` to join or leave: a status and a body."""

    def warnings(self) -> Sequence[str]:
        """What is not as it should be, though the node serves."""
