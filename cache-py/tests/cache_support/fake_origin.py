"""An in-memory `Origin` (an external backing store) with switches for each kind of failure."""

from collections.abc import Sequence

from mesi_cache.storage.origin.origins import (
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
        self.ttls_ms: dict[str, int] | None = None  # Set to a dict to support expiry.
        self.unavailable = False
        self.read_only = False
        self.failing_keys: set[str] = set()  # Writes to these keys fail.
        # If true, writes time out and take effect only when `apply_delayed` is called.
        self.times_out = False
        self.delayed_writes: list[OriginWrite] = []
        # The nodes that have registered. None disables registration.
        self.homes: set[str] | None = None
        self.warnings: Sequence[str] = ()
        self.evicts = False  # The result of `may_evict`.
        # The last rollback-detection marker that was stored. Lower it to simulate a rollback.
        self.marker = 0
        self.keys_read: list[str] = []
        self.keys_written: list[str] = []

    async def register(self, home: str) -> bool:
        await self.check()
        if self.homes is None:
            return False
        was_known = home in self.homes
        self.homes.add(home)
        return was_known

    async def get_marker(self, home: str) -> int:
        return self.marker

    async def set_marker(self, home: str, marker: int) -> None:
        self.marker = marker

    async def may_evict(self) -> bool:
        return self.evicts

    async def list_keys(self, prefix: str, cursor: str) -> tuple[list[str], str | None]:
        return [key for key in self.values if key.startswith(prefix)], None

    async def check(self) -> None:
        if self.unavailable:
            raise StoreUnavailableError("connection refused")

    async def get(self, keys: Sequence[str]) -> list[OriginValue | StoreUnavailableError | None]:
        self.keys_read.extend(keys)
        if self.unavailable:
            return [StoreUnavailableError("connection refused")] * len(keys)
        return [self._lookup(key) for key in keys]

    def _lookup(self, key: str) -> OriginValue | None:
        value = self.values.get(key)
        if value is None:
            return None
        return OriginValue(value, None if self.ttls_ms is None else self.ttls_ms.get(key, 0))

    async def put(self, changes: Sequence[OriginWrite]) -> list[PutResult]:
        return [self._put(change) for change in changes]

    def _put(self, change: OriginWrite) -> PutResult:
        self.keys_written.append(change.key)
        if self.unavailable or change.key in self.failing_keys:
            return StoreUnavailableError("connection refused", may_take_effect=False)
        if self.read_only:
            return WriteRejectedError("405")
        if self.times_out:
            self.delayed_writes.append(change)
            return StoreUnavailableError("timed out")
        self._apply(change)
        return None

    def _apply(self, change: OriginWrite) -> None:
        current = digest(self.values.get(change.key))
        if change.only_digests is not None and current not in change.only_digests:
            return
        self.values.pop(change.key, None)
        if change.value is not None:
            self.values[change.key] = change.value
        if self.ttls_ms is not None:
            self.ttls_ms[change.key] = change.ttl_ms

    def apply_delayed(self) -> None:
        """Apply the writes that were reported as timed out."""
        for change in self.delayed_writes:
            self._apply(change)
        self.delayed_writes.clear()

    async def stop(self) -> None:
        pass
