"""The cache operations of an embedded member, for coroutines and for blocking threads."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from threading import get_ident
from typing import Any

from mesi_cache import clock
from mesi_cache.client.operations import CacheOperations, ReadResponse, WriteResponse
from mesi_cache.client.serializers import LocalValueCodec, Serializer
from mesi_cache.core.cache.slots import next_use
from mesi_cache.core.records import Operation
from mesi_cache.core.step import ClearProgress, Found, Unavailable
from mesi_cache.core.stored_form import UNSAFE_KEY_REASON, is_safe_path
from mesi_cache.embedded.lifecycle import EmbeddedMember
from mesi_cache.errors import CacheUnavailable, NotRunning, UnsafeKeyError, ValueTooLarge
from mesi_cache.node import compound
from mesi_cache.node.node import NodeDriver
from mesi_cache.vendor.nodekit.client.runtime.blocking import run

CLEAR_TIMEOUT_S = 4.0  # How long `clear` waits for a member that is starting or failing over.
RECORD_HITS_AFTER_S = 0.05
MAX_UNRECORDED_HITS = 50_000


class MemberOperations(CacheOperations):
    """The operations of `member`, for callers on any event loop."""

    _codec_class = LocalValueCodec

    def __init__(
        self, member: EmbeddedMember, serializer: Serializer | None, *, miss_on_outage: bool
    ) -> None:
        super().__init__(serializer, miss_on_outage=miss_on_outage)
        self._member = member

    async def _with_node[T](
        self, keys: Iterable[str], action: Callable[[NodeDriver], Awaitable[T]]
    ) -> T:
        """Run `action` for `keys` on the node's event loop, once the node has an address."""
        if self._member.config.has_http_origin and not all(map(is_safe_path, keys)):
            body = {"error": "Unsafe key", "field": "key", "detail": UNSAFE_KEY_REASON}
            raise UnsafeKeyError(400, body)
        node = self._member.node_if_ready()
        if node is None:
            if not self._member.is_current():
                return await self._member.call(self._with_node, (), action)
            node = await self._member.wait_for_node()
        return await action(node)

    async def _read(self, key: str) -> ReadResponse:
        async def read(node: NodeDriver) -> ReadResponse:
            return node.lookup(key) or await node.read(key)

        try:
            return await self._with_node([key], read)
        except CacheUnavailable as error:
            return self._as_response(error)

    async def _read_many(self, keys: Sequence[str]) -> Sequence[ReadResponse]:
        try:
            return await self._with_node(keys, lambda node: node.read_many(keys))
        except CacheUnavailable as error:
            return [self._as_response(error)] * len(keys)

    def _as_response(self, error: CacheUnavailable) -> Unavailable:
        """Convert a failure of this member into a response that a read treats as a miss."""
        if not self._miss_on_outage or isinstance(error, NotRunning):
            raise error
        return Unavailable(error.definite, str(error))

    async def _write(
        self, key: str, operation: Operation, idempotency_key: str | None
    ) -> WriteResponse:
        return await self._with_node(
            [key], lambda node: node.change(key, operation, idempotency_key)
        )

    async def _write_many(
        self, changes: Sequence[tuple[str, Operation]]
    ) -> Sequence[WriteResponse]:
        return await self._with_node(
            (key for key, _ in changes), lambda node: node.change_many(changes)
        )

    async def _touch(self, key: str, ttl_ms: int) -> WriteResponse:
        return await self._with_node([key], lambda node: compound.touch(node, key, ttl_ms))

    async def _clear_step(self, prefix: str, cursor: str) -> ClearProgress | Unavailable:
        """Run one step of `clear`, and retry it while it fails without any effect."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + CLEAR_TIMEOUT_S
        while True:
            progress = await self._with_node(
                (), lambda node: compound.clear_step(node, prefix, cursor)
            )
            may_retry = isinstance(progress, Unavailable) and progress.definite
            if not may_retry or loop.time() >= deadline_s:
                return progress
            await asyncio.sleep(compound.CLEAR_RETRY_S)

    def _encode_value(self, value: Any) -> bytes:
        text = self._codec.encode(value)
        max_bytes = self._member.config.max_body_bytes
        if len(text) > max_bytes:
            detail = f"value of {len(text)} bytes exceeds max_body_bytes={max_bytes}"
            raise ValueTooLarge(413, {"error": "Value too large", "detail": detail})
        return text


class ThreadOperations(MemberOperations):
    """The operations of a member on the background loop, for callers that block.

    These coroutines never suspend. Values are encoded and decoded in the calling thread, and hits
    are served there too, because two thread switches would cost far more than the hit itself.
    """

    def __init__(
        self, member: EmbeddedMember, serializer: Serializer | None, *, miss_on_outage: bool
    ) -> None:
        super().__init__(member, serializer, miss_on_outage=miss_on_outage)
        self._only_caller: int | None = get_ident()  # None once several threads have called.
        # Only the node's thread may change the eviction order, so hits are reported in batches.
        self._unrecorded_hits: deque[str] = deque()
        self._is_recording_scheduled = False

    def peek(self, key: str) -> Found | None:
        """Return a hit without involving the node's thread, or None."""
        member = self._member
        node, host = member.node, member.host
        if node is None or host is None or member.halted or node.conflicts:
            return None
        lines = node.machine.cache.lines
        line = lines.get(key)
        if line is None or len(self._unrecorded_hits) >= MAX_UNRECORDED_HITS:
            return None
        record = line.record
        # The node's thread may run between any two of these reads. It drops an invalidated line
        # before it extends the lease or acknowledges the invalidation. If the line still holds the
        # same record after the lease check, that record was therefore valid during the check.
        is_valid = line.is_valid(clock.now_ms())
        if not is_valid or lines.get(key) is not line or line.record is not record:
            return None
        if record.value is None:  # The line is being installed.
            return None
        self._unrecorded_hits.append(key)
        if not self._is_recording_scheduled:
            self._is_recording_scheduled = True
            host.call_later(RECORD_HITS_AFTER_S, self.record_hits)
        expires_ms = record.expires_ms and node.clock.to_local_ms(record.expires_ms)
        return Found(record.value, record.version, "", True, expires_ms)

    def record_hits(self) -> None:
        """Apply the hits of other threads to the eviction order and the counters, on the loop."""
        self._is_recording_scheduled = False
        keys = [self._unrecorded_hits.popleft() for _ in range(len(self._unrecorded_hits))]
        node = self._member.node
        if node is None or not keys:
            return
        lines, counts = node.machine.cache.lines, node.machine.counts
        counts.reads += len(keys)
        counts.hits += len(keys)
        for key in keys:
            if (line := lines.get(key)) is not None:
                lines.touch(key)
                line.last_used = next_use()

    def run[T](self, function: Callable[..., Coroutine[Any, Any, T]], *args: object) -> T:
        """Run a coroutine function on the node's loop, after the hits that preceded it."""

        async def run_after_hits() -> T:
            if self._unrecorded_hits:
                self.record_hits()
            return await function(*args)

        self.record_caller()
        return run(run_after_hits())

    def record_caller(self) -> None:
        """Record that the calling thread uses the member."""
        if self._only_caller != get_ident():
            self._only_caller = None

    def is_only_caller(self) -> bool:
        """Return whether no thread other than the calling one has used the member."""
        return self._only_caller == get_ident()

    async def _read(self, key: str) -> ReadResponse:
        return self.peek(key) or self.run(super()._read, key)

    async def _read_many(self, keys: Sequence[str]) -> Sequence[ReadResponse]:
        hits = [self.peek(key) for key in keys]
        misses = [key for key, hit in zip(keys, hits, strict=True) if hit is None]
        responses = iter(self.run(super()._read_many, misses) if misses else ())
        return [hit or next(responses) for hit in hits]

    async def _write(
        self, key: str, operation: Operation, idempotency_key: str | None
    ) -> WriteResponse:
        return self.run(super()._write, key, operation, idempotency_key)

    async def _write_many(
        self, changes: Sequence[tuple[str, Operation]]
    ) -> Sequence[WriteResponse]:
        return self.run(super()._write_many, changes)

    async def _touch(self, key: str, ttl_ms: int) -> WriteResponse:
        return self.run(super()._touch, key, ttl_ms)

    async def _clear_step(self, prefix: str, cursor: str) -> ClearProgress | Unavailable:
        return self.run(super()._clear_step, prefix, cursor)
