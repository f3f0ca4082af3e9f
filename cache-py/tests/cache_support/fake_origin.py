"""An in-memory `Origin` with switches for each kind of failure."""

from __future__ import annotations

from collections.abc import Sequence

from mesi_cache.storage.origins import (
    OriginValue,
    OriginWrite,
    PutResult,
    WriteRejectedError,
    digest,
)
from mesi_cache.storage.store import StoreUnavailableError


class FakeOrigin:
    """A dict-backed origin. Tests set its attributes to simulate failures and capabilities."""

    def __init__(self, values: dict[str, bytes] | None = None) -> None:
        self.values = values or {}
        self.left_ms: dict[str, int] | None = None  # Set to a dict to support expiry.
        self.away = False
        self.read_only = False
        self.bad: set[str] = set()  # Writes to these keys fail.
        self.slow = False  # Writes time out, and take effect at `apply_delayed`.
        self.late: list[OriginWrite] = []
        self.homes: set[str] | None = None  # Set to a set to support registration.
        self.warnings: Sequence[str] = ()
        self.loss_window_ms = 0.0
        self.marked = 0
        self.asked: list[str] = []
        self.written: list[str] = []

    async def register(self, home: str) -> bool:
        await self.check()
        if self.homes is None:
            return False
        before = home in self.homes
        self.homes.add(home)
        return before

    async def get_marker(self, home: str) -> int:
        return self.marked

    async def set_marker(self, home: str, mark: int) -> None:
        self.marked = mark

    async def check(self) -> None:
        if self.away:
            raise StoreUnavailableError("away")

    async def get(self, keys: Sequence[str]) -> list[OriginValue | StoreUnavailableError | None]:
        self.asked.extend(keys)
        if self.away:
            return [StoreUnavailableError("away")] * len(keys)
        return [self._held(key) for key in keys]

    def _held(self, key: str) -> OriginValue | None:
        value = self.values.get(key)
        if value is None:
            return None
        return OriginValue(value, None if self.left_ms is None else self.left_ms.get(key, 0))

    async def put(self, changes: Sequence[OriginWrite]) -> list[PutResult]:
        return [self._put(change) for change in changes]

    def _put(self, change: OriginWrite) -> PutResult:
        self.written.append(change.key)
        if self.away or change.key in self.bad:
            return StoreUnavailableError("away", may_take_effect=False)
        if self.read_only:
            return WriteRejectedError("405")
        if self.slow:
            self.late.append(change)
            return StoreUnavailableError("timed out")
        self._change(change)
        return None

    def _change(self, change: OriginWrite) -> None:
        there = digest(self.values.get(change.key))
        if change.only_digests is not None and there not in change.only_digests:
            return
        self.values.pop(change.key, None)
        if change.value is not None:
            self.values[change.key] = change.value
        if self.left_ms is not None:
            self.left_ms[change.key] = change.ttl_ms

    def arrive(self) -> None:
        """Apply the writes that were reported as timed out."""
        for change in self.late:
            self._change(change)
        self.late.clear()

    async def stop(self) -> None:
        pass
