"""The reads and writes that a node performs for HTTP clients and for an embedding program."""

import asyncio
from collections.abc import Callable, Sequence
from itertools import repeat

from mesi_cache.clock import now_ms
from mesi_cache.core.cache.table import MESI_LETTER
from mesi_cache.core.directory.idempotency import FULL, REUSED
from mesi_cache.core.directory.write_sessions import cancel_operation
from mesi_cache.core.machine import Machine
from mesi_cache.core.records import (
    Claim,
    Delete,
    IdempotencyKey,
    Operation,
    WriteId,
)
from mesi_cache.core.step import Found, Missing, Response, Step, Unavailable, WriteResult
from mesi_cache.metrics import Metrics
from mesi_cache.node.conflicts import Conflicts
from mesi_cache.node.executor import STOPPING, StepExecutor
from mesi_cache.node.results import Listener
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.store import DISK_FULL, RESERVED_PREFIX
from mesi_cache.vendor.nodekit.observability.metrics import Latency
from mesi_cache.vendor.nodekit.observability.request_log import log_limit
from mesi_cache.vendor.nodekit.system.tasks import wait_for_event

MAX_CALLS = 20_000  # Client requests in flight.
MAX_ARRIVALS = 128  # Single calls in one step. A longer step would delay the first of them.
IDEMPOTENT_WRITE_TIMEOUT_S = 4.5
# An idempotency key is claimed by writing a reserved key with this prefix.
CLAIM_PREFIX = RESERVED_PREFIX + "once" + RESERVED_PREFIX
CLAIM_TTL_MS = 3_600_000  # Idempotency keys are retained for one hour.
HIT_SAMPLE_MASK = 7  # Time one hit in eight. Timing every hit would double its cost.

# A key, its operation (None for a read), and the operation's idempotency key and write ID.
type _Call = tuple[str, Operation | None, IdempotencyKey | None, WriteId | None]


class ClientCalls:
    """The node's operations on keys.

    Args:
        machine: The core.
        executor: Executes the core's steps.
        memory: The node's durable storage.
        metrics: Receives the latencies.
        conflicts: No call is served while this is not empty.
        non_member_reason: Returns why this node is not a member, or None if it is one.
    """

    def __init__(
        self,
        machine: Machine,
        executor: StepExecutor,
        memory: MainMemory,
        metrics: Metrics,
        conflicts: Conflicts,
        non_member_reason: Callable[[], str | None],
    ) -> None:
        self.machine = machine
        self.conflicts = conflicts
        self.clock = memory.clock
        self._cache = machine.cache
        self._me = machine.settings.me
        self._executor = executor
        self._memory = memory
        self._metrics = metrics
        self._non_member_reason = non_member_reason
        # The single calls that wait for the next step. That step is scheduled if there are any.
        self._arrivals: list[tuple[_Call, Listener]] = []
        # Whether the last such step had several calls, whose clients may now send the next ones.
        self._expects_several = False

    def lookup(self, key: str) -> Found | None:
        """Return a cache hit for `key`, or None if the read must go through `begin`."""
        started_ms = now_ms()
        line = self._cache.lookup(key, started_ms)
        if line is None or self.conflicts:
            return None
        record = line.record
        if record.value is None:
            return None  # Unreachable: a cached line always has a value.
        if self.machine.counts.hits & HIT_SAMPLE_MASK == 1:
            self.record_hit_latency(started_ms)
        expires_ms = record.expires_ms and self.clock.to_local_ms(record.expires_ms)
        return Found(record.value, record.version, MESI_LETTER[line.state], True, expires_ms)

    def record_hit_latency(self, started_ms: float) -> None:
        """Record the latency of a hit that started at `started_ms`."""
        self._metrics.hit_ms.observe(now_ms() - started_ms)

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

        A lone call starts immediately. Concurrent calls wait until the next iteration of the event
        loop, so that they share one step, one log write and one message to each backup.
        """
        arrivals = self._arrivals
        arrivals.append(((key, operation, None, write_id), listener))
        is_alone = not (self._executor.calls or self._expects_several)
        if is_alone or len(arrivals) >= MAX_ARRIVALS:
            self._start_arrivals()
        elif len(arrivals) == 1:
            asyncio.get_running_loop().call_soon(self._start_arrivals)

    def _start_arrivals(self) -> None:
        if arrivals := self._arrivals:
            self._arrivals, self._expects_several = [], len(arrivals) > 1
            self._start(arrivals)

    def _start(self, calls: Sequence[tuple[_Call, Listener]]) -> None:
        """Submit all calls in one step, so that each home receives them in one frame."""
        rejected: list[tuple[Listener, str]] = []

        def submit(step: Step) -> None:
            common_reason = self._rejection_reason(len(calls))
            for (key, operation, idempotency_key, write_id), listener in calls:
                if reason := common_reason or (
                    operation is not None
                    and self._write_rejection_reason(key, operation, write_id, step.now_ms)
                ):
                    rejected.append((listener, reason))
                else:
                    token = self._cache.submit(step, key, operation, idempotency_key, write_id)
                    self._executor.calls[token] = listener

        self._executor.run(submit)
        for listener, reason in rejected:  # A listener may start another call, so this comes last.
            if not listener.done():
                listener.set_result(Unavailable(True, reason))

    async def read(self, key: str) -> Found | Missing | Unavailable:
        """Read `key` from this cache or from its home, within 5 s."""
        started_ms = now_ms()
        response = await self._submit(key, None, None)
        _observe(self._metrics.miss_ms, started_ms, (response,))
        return _as_read_response(response)

    async def change(
        self,
        key: str,
        operation: Operation,
        idempotency_key: str | None = None,
        write_id: WriteId | None = None,
    ) -> WriteResult | Unavailable:
        """Apply `operation` exactly once, and return within 5 s.

        The write continues if the caller is canceled. A retry with the same `idempotency_key` on
        any node returns the original result.
        """
        started_ms = now_ms()
        if idempotency_key is None:
            response = await self._submit(key, operation, write_id)
        else:
            try:
                async with asyncio.timeout(IDEMPOTENT_WRITE_TIMEOUT_S):
                    response = await self._write_idempotently(
                        key,
                        operation,
                        IdempotencyKey.for_operation(idempotency_key, key, operation),
                        write_id,
                    )
            except TimeoutError:
                response = Unavailable(False, "The key's home is not responding")
        _observe(self._metrics.write_ms, started_ms, (response,))
        return _as_write_response(response)

    async def _write_idempotently(
        self,
        key: str,
        operation: Operation,
        idempotency_key: IdempotencyKey,
        write_id: WriteId | None,
    ) -> Response:
        """Claim the idempotency key at its own home, and then apply the write.

        The claim ensures that the idempotency key identifies only one write. The cache key's home
        ensures that this write is applied only once.
        """
        claim = Claim(idempotency_key.fingerprint.encode(), CLAIM_TTL_MS)
        response = await self._submit(CLAIM_PREFIX + idempotency_key.name, claim, None)
        if isinstance(response, Unavailable) and DISK_FULL in response.reason:
            # A delete must be able to free the disk. Its key's home still applies it only once.
            if not isinstance(operation, Delete):
                return Unavailable(True, response.reason)
        elif not isinstance(response, WriteResult):
            return Unavailable(True, "The home of the Idempotency-Key is not responding")
        elif response.outcome.value != claim.value:
            return WriteResult(REUSED)
        (response,) = await self._submit_many([(key, operation, idempotency_key, write_id)])
        return _refuse_for_idempotency_keys() if response == WriteResult(FULL) else response

    async def read_many(self, keys: Sequence[str]) -> list[Found | Missing | Unavailable]:
        """Read several keys, with one round trip to each home."""
        hits = [self.lookup(key) for key in keys]
        started_ms = now_ms()
        misses = [key for key, hit in zip(keys, hits, strict=True) if hit is None]
        loaded = await self._submit_many([(key, None, None, None) for key in misses])
        _observe(self._metrics.miss_ms, started_ms, loaded)
        responses = iter(loaded)
        return [hit or _as_read_response(next(responses)) for hit in hits]

    async def change_many(
        self, changes: Sequence[tuple[str, Operation]], write_ids: Sequence[WriteId] = ()
    ) -> list[WriteResult | Unavailable]:
        """Apply several writes, with one round trip to each home, in order for each key."""
        started_ms = now_ms()
        labeled = zip(changes, write_ids or repeat(None), strict=False)
        responses = await self._submit_many(
            [(key, operation, None, write_id) for (key, operation), write_id in labeled]
        )
        _observe(self._metrics.write_ms, started_ms, responses)
        return [_as_write_response(response) for response in responses]

    async def apply_to_all(
        self, keys: Sequence[str], operation: Operation
    ) -> list[WriteResult | Unavailable]:
        """Apply `operation` to each key on the node's own behalf, without recording a latency."""
        responses = await self._submit_many([(key, operation, None, None) for key in keys])
        return [_as_write_response(response) for response in responses]

    async def cancel_writes(
        self, keys: Sequence[str], write_ids: Sequence[WriteId]
    ) -> list[WriteResult | Unavailable] | None:
        """Cancel the write of each key, unless it has been applied.

        Returns:
            The outcome of each write, with the status "absent" if the write will never be applied.
            The result is None if the cluster keeps no backups.
        """
        replication = self.machine.replication
        if replication.may_have_missed_views:
            return [Unavailable(True, "Looking for the other members") for _ in keys]
        # A node that has left rejects the calls below, so that the client tries a member.
        if not (replication.is_active or self._non_member_reason()):
            return None
        responses = await self._submit_many(
            [
                (key, *cancel_operation(write_id), None)
                for key, write_id in zip(keys, write_ids, strict=True)
            ]
        )
        return [
            _refuse_for_idempotency_keys()
            if response == WriteResult(FULL)
            else _as_write_response(response)
            for response in responses
        ]

    async def _submit(
        self, key: str, operation: Operation | None, write_id: WriteId | None
    ) -> Response:
        future: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        self.begin(key, operation, future, write_id)
        # Without backups or syncs, a write can change a cached line in its first step. Hits bypass
        # `_arrivals`, so a later read would return the old value if that step were delayed.
        may_be_overtaken = operation is not None and key in self._cache.table
        if may_be_overtaken and not self.machine.replication.view.has_backups:
            self._start_arrivals()
        return await future

    async def _submit_many(self, calls: Sequence[_Call]) -> list[Response]:
        if not calls:
            return []
        self._start_arrivals()  # Calls start in the order of their arrival.
        futures: list[asyncio.Future[Response]] = [asyncio.Future() for _ in calls]
        self._start(list(zip(calls, futures, strict=True)))
        return [await future for future in futures]

    async def wait_for_change(self, key: str, timeout_s: float) -> None:
        """Wait until the line of `key` changes state, for at most `timeout_s`."""
        event = self._executor.line_changes.setdefault(key, asyncio.Event())
        await wait_for_event(event, timeout_s)

    def _rejection_reason(self, new_calls: int) -> str | None:
        """Return why this node cannot accept that many further calls, or None if it can."""
        if self._executor.is_stopping:
            return STOPPING
        if len(self._executor.calls) + new_calls > MAX_CALLS:
            log_limit(f"refused a request: {MAX_CALLS} operations are already in flight")
            return "Too many requests in flight"
        return self._non_member_reason() or self.conflicts.describe()

    def _write_rejection_reason(
        self, key: str, operation: Operation, write_id: WriteId | None, at_ms: float
    ) -> str:
        """Return why this node must reject a write without sending it to its home, or else ""."""
        if write_id is not None and self.machine.replication.may_have_old_requests(at_ms):
            return "This node was paused for a long time, so the request may be outdated"
        reason = self._memory.write_block_reason
        if reason and isinstance(operation, Delete) and self._memory.log.accepts_deletes:
            return ""
        return reason if reason and self.machine.placement.home(key) == self._me else ""


def _observe(latency: Latency, started_ms: float, responses: Sequence[Response]) -> None:
    """Record the latency of a request, unless it failed. Fast failures would hide an outage."""
    if not all(isinstance(response, Unavailable) for response in responses):
        latency.observe(now_ms() - started_ms)


def _as_read_response(response: Response) -> Found | Missing | Unavailable:
    if isinstance(response, WriteResult):
        raise TypeError("received a write result for a read")
    return response


def _refuse_for_idempotency_keys() -> Unavailable:
    log_limit("refused a request: the key's home has too many idempotency keys")
    return Unavailable(True, "The key's home has too many Idempotency-Keys")


def _as_write_response(response: Response) -> WriteResult | Unavailable:
    if isinstance(response, Found | Missing):
        raise TypeError("received a read result for a write")
    return response
