"""The protocol that computes each memoized result once for the whole cluster.

A caller that finds no result first *claims* the key: it uses compare-and-set to write a marker with
a unique token (see `claims.py`). Only that caller runs the function, while the others wait for the
claim to change. A second compare-and-set replaces the claim with the result.

An invalidation in between deletes the claim, so the second compare-and-set fails and the outdated
result is not cached. This is a strict version of the leases in "Scaling Memcache at Facebook" (NSDI
2013). Callers that were already waiting may still receive that result. Later callers find no claim
and start a new computation.

A claim expires after `CLAIM_TTL_S` and is renewed while the function runs, so a crashed process
delays the waiting callers by at most that time.

A run may hang, and that cannot be distinguished from a slow run. Once the latest run has taken
`rerun_after`, doubled for each rerun that is still in progress, a waiting caller therefore starts a
*rerun*. It first counts the rerun in the claim with compare-and-set, so only one caller in the
cluster succeeds. The token stays the same, so every run renews the claim, and the first result
replaces it. A caller starts at most one run. Reruns also resolve a cycle of computations that wait
for each other.

An exception is not cached, and is raised to the callers of the same client that were waiting for
the run. The claim counts the failure, and so it does for a result that is too large. Every other
client that was waiting then runs the function once, without waiting for its turn. A caller does the
same at the third claim that it meets, because some runs cannot report that they have no result.

Each function has a *generation*, a random number that is stored under a key of its own. Markers and
results record the generation that was current before the function was called, and count as absent
in any other generation. `invalidate_all` therefore only has to delete that one key. If the function
has a time to live, the generation expires some time after its last result. A program that creates
functions dynamically would otherwise leave a key behind for each of them.

While the node that stores a key is unavailable (see `circuit_breaker.py`), every caller runs the
function and nothing is cached. Callers share no computation during such an outage, because they
cannot determine whether it began before an invalidation.
"""

import asyncio
import logging
import math
import secrets
import time
import weakref
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import Any, NamedTuple

import msgspec

from mesi_cache.client.memoize.cached_function import CachedFunction
from mesi_cache.client.memoize.circuit_breaker import CircuitBreaker, KeyAccess
from mesi_cache.client.memoize.claims import Claim, ClaimWriter, now_s, parse_claim
from mesi_cache.client.validation import MAX_TTL_S
from mesi_cache.core.log_labels import label_key
from mesi_cache.core.records import Cas
from mesi_cache.core.step import Found
from mesi_cache.core.stored_form import MAX_VALUE_BYTES
from mesi_cache.errors import CacheUnavailable, ValueTooLarge
from mesi_cache.vendor.nodekit.system.tasks import set_result_if_pending

log = logging.getLogger(__name__)

GENERATION_MARGIN_MS = 3_600_000  # A generation outlives its results by one or two of these.
MAX_RESULT_BYTES = MAX_VALUE_BYTES
MAX_AWAITED_CLAIMS = 2  # A caller runs the function itself once this many have left no result.
RECHECK_INTERVAL_S = 0.05  # A waiter rereads the key this often, even without a notification.
MAX_RERUN_CHECKS_PER_S = 500  # How often all callers together look for the result of a rerun.

type _Run = asyncio.Task[bytes]  # One call of the function, including the write of its result.
type Compute = Callable[[], Awaitable[bytes]]
"""Runs the function and returns its encoded result, which is a JSON object."""


class ComputationAbandonedError(Exception):
    """The caller that was to run the function has been interrupted. Another caller takes over."""


class _Call(NamedTuple):
    """A call that has no cached result. `Computations.result` describes the fields."""

    function: CachedFunction
    key: str
    compute: Compute
    unusable: bytes | None


class _Computation:
    """The state that one client's callers share while they wait for the same claim.

    Attributes:
        starts_s: By the number of reruns, when that run started at the latest, on the loop's clock.
        overdue_s: When the latest run that this client has started for these callers becomes
            overdue. They start no other run until then. Minus infinity if there is no such run.
        finished_run: Resolves to the first of those runs that ends.
    """

    def __init__(self) -> None:
        self.starts_s: dict[int, float] = {}
        self.overdue_s = -math.inf
        self.finished_run: asyncio.Future[_Run] = asyncio.get_running_loop().create_future()


class Computations:
    """The computations in progress for one cache on one event loop.

    A caller may use the result of a run in two cases. Either the run began after the call, or the
    caller has read the token under which the run began. No invalidation can then have come between
    the start of the run and the start of the call.
    """

    def __init__(
        self, cache: KeyAccess, backlog_moved_s: Callable[[], float] | None = None
    ) -> None:
        self._cache = cache
        self.breaker = CircuitBreaker(cache, backlog_moved_s)
        self._token_prefix = secrets.token_hex(8)
        self._token_numbers = count()
        # An entry lasts as long as a caller or a run refers to it.
        self._by_token = weakref.WeakValueDictionary[str, _Computation]()
        self._runs: set[_Run] = set()
        self._caller_count = 0
        # Runs outlive `close` and reconnect, so the last one calls this to close the connections.
        # None unless the client was closed after the latest call of `result`.
        self.close_idle: Callable[[], Awaitable[None]] | None = None
        # By cache key: the write of a claim that is in flight, and the state of its later callers.
        self._acquisitions: dict[str, tuple[asyncio.Task[_Run | None], _Computation]] = {}
        self._unsent_reads: dict[str, asyncio.Task[Any]] = {}  # By cache key.

    async def result(
        self, function: CachedFunction, key: str, compute: Compute, unusable: bytes | None
    ) -> bytes:
        """Return the encoded result for `key`, from the cache or else from a computation.

        `unusable` is a stored result that the caller could not decode. It is replaced.
        """
        self.close_idle = None
        self._caller_count += 1
        try:
            while True:
                try:
                    source = await self._wait_or_run(_Call(function, key, compute, unusable))
                except CacheUnavailable:
                    break
                with suppress(ComputationAbandonedError):
                    return source if isinstance(source, bytes) else source.result()
        finally:
            self._caller_count -= 1
        return await compute()

    async def _wait_or_run(self, call: _Call) -> bytes | _Run:
        """Return the cached result, or a run of this client that has ended."""
        awaited: list[_Computation] = []  # The computations whose runs this caller may use.
        tokens: set[str] = set()  # The claims that it has met.
        known_failures = math.inf  # A higher count in a claim makes it run the function.
        while (run := _finished_run(awaited)) is None:
            claim, found = await self._read(call)
            if found and claim.pending is None:
                return found.value
            known_failures = min(known_failures, claim.failures)
            if call.key in self._acquisitions:
                acquisition, computation = self._acquisitions[call.key]
                awaited.append(computation)
                await asyncio.shield(acquisition)
                continue
            if claim.pending and (computation := self._computation_of(claim)) not in awaited:
                awaited.append(computation)
                tokens.add(claim.pending)
            remaining_s = max((each.overdue_s for each in awaited), default=-math.inf) - now_s()
            if remaining_s > 0 or _finished_run(awaited):
                known_failures = claim.failures  # This client is already running the function.
                await asyncio.wait(
                    [each.finished_run for each in awaited],
                    timeout=self._rerun_check_s() if claim.reruns else remaining_s,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                continue
            must_run = claim.failures > known_failures or len(tokens) > MAX_AWAITED_CLAIMS
            version = found.version if found else 0
            if run := await self._run_or_pause(call, claim, version, awaited, must_run=must_run):
                return await self._wait_for_own_run(call, claim, run)
        return run

    async def _run_or_pause(
        self,
        call: _Call,
        claim: Claim,
        version: int,
        awaited: list[_Computation],
        *,
        must_run: bool,
    ) -> _Run | None:
        """Start a run if one is needed. Otherwise return None when the key should be read again."""
        if claim.pending and not self._is_orphaned(claim):
            age_s = now_s() - self._computation_of(claim).starts_s[claim.reruns]
            if age_s >= _rerun_delay_s(call, claim, age_s):
                claim = claim.with_rerun(age_s)
            elif must_run:
                writer = ClaimWriter(self.breaker, call.key, claim, version)
                return self._start_run(call, writer, awaited, is_first_run=False)
            else:
                await self._cache.changed(call.key, RECHECK_INTERVAL_S)
                return None
        else:
            token = f"{self._token_prefix}-{next(self._token_numbers)}"
            claim = Claim(claim.generation, token, failures=claim.failures)
        # Callers that arrive meanwhile have not read the token, so they may use only the new run.
        arrivals = _Computation()
        task = asyncio.Task(self._acquire(call, claim, version, [*awaited, arrivals]))
        task.add_done_callback(consume_exception)
        self._acquisitions[call.key] = task, arrivals
        return await asyncio.shield(task)

    def _is_orphaned(self, claim: Claim) -> bool:
        """Return whether this client has written the claim, but an outage has left it no run."""
        has_run = claim.reruns or self._computation_of(claim).overdue_s > -math.inf
        return not has_run and (claim.pending or "").startswith(self._token_prefix)

    async def _wait_for_own_run(self, call: _Call, claim: Claim, run: _Run) -> bytes | _Run:
        """Return `run` once it has ended, or the result that another run has stored before that."""
        # No other run is expected before the first one is overdue.
        timeout_s = self._rerun_check_s() if claim.pending else call.function.rerun_after_s
        while not (await asyncio.wait((run,), timeout=timeout_s))[0]:
            timeout_s = self._rerun_check_s()
            with suppress(CacheUnavailable):
                claim, found = await self._read(call)
                if found and claim.pending is None:
                    return found.value
        return run

    def _rerun_check_s(self) -> float:
        """Return the interval at which a caller of a local run polls for another run's result."""
        return max(RECHECK_INTERVAL_S, self._caller_count / MAX_RERUN_CHECKS_PER_S)

    def _computation_of(self, claim: Claim) -> _Computation:
        """Return the computation for a claim that has just been read or written."""
        token = claim.pending or ""
        computation = self._by_token.get(token)
        if computation is None or computation.finished_run.done():
            computation = self._by_token[token] = _Computation()
        known_s = computation.starts_s.get(claim.reruns, math.inf)
        computation.starts_s[claim.reruns] = min(known_s, now_s() - claim.age_s)
        return computation

    async def _read(self, call: _Call) -> tuple[Claim, Found | None]:
        """Read the call's key. It counts as free unless it has a claim or a usable result."""
        key_read = self._share_read(call.key, lambda: self.breaker.read(call.key))
        generation = await asyncio.shield(
            self._share_read(
                call.function.generation_key, lambda: self._read_generation(call.function)
            )
        )
        found = await asyncio.shield(key_read)
        value = found.value if found and found.value != call.unusable else b""
        return parse_claim(value, generation), found

    def _share_read[T](self, key: str, read: Callable[[], Awaitable[T]]) -> asyncio.Task[T]:
        """Let the callers of one iteration of the event loop share a read of `key`.

        A caller never joins a read that has already started, because it could miss an invalidation.
        """

        async def start() -> T:
            del self._unsent_reads[key]
            return await read()

        task = self._unsent_reads.get(key)
        if task is None or task.cancelled():
            # Unlike `create_task`, this never starts the task eagerly.
            task = self._unsent_reads[key] = asyncio.Task(start())
            task.add_done_callback(consume_exception)
        return task

    async def _read_generation(self, function: CachedFunction) -> str:
        """Return the function's generation. Create or renew it, so that it outlives a result."""
        key, ttl_ms = function.generation_key, function.ttl_ms + 2 * GENERATION_MARGIN_MS
        if not function.ttl_ms or ttl_ms > MAX_TTL_S * 1000:
            ttl_ms = 0
        while True:
            found = await self.breaker.read(key)
            if found is None:
                # A counter would restart after an eviction, and so revive invalidated results.
                operation = Cas(0, b"%d" % secrets.randbits(53), ttl_ms)
            elif _needs_renewal(found, ttl_ms):
                operation = Cas(found.version, found.value, ttl_ms)
            else:
                return found.value.decode()
            if (await self.breaker.change(key, operation)).status == "done":
                return operation.value.decode()

    async def _acquire(
        self, call: _Call, claim: Claim, version: int, served: list[_Computation]
    ) -> _Run | None:
        """Store `claim` and start a run. Return None if another caller has changed the key first.

        The function is called only after the claim has been stored, so the data that it reads is at
        least as new as the last invalidation.
        """
        writer = ClaimWriter(self.breaker, call.key, claim, version)
        try:
            if not await writer.acquire():
                return None
        finally:
            del self._acquisitions[call.key]
        if claim.reruns:
            log.warning(
                "%s: running the function again, because an earlier run has taken over %g s: if "
                "the function is only slow, pass a larger rerun_after to memoize, or None",
                label_key(call.key),
                _rerun_delay_s(call, claim, 0.0) / 2,
            )
        served.append(self._computation_of(claim))
        return self._start_run(call, writer, served, is_first_run=not claim.reruns)

    def _start_run(
        self, call: _Call, writer: ClaimWriter, served: list[_Computation], *, is_first_run: bool
    ) -> _Run:
        """Start a run for the callers of `served`. It continues if they are canceled."""

        async def run_and_close() -> bytes:
            try:
                return await _run(call, writer, is_first_run=is_first_run)
            finally:
                self._runs.discard(run)
                if self.close_idle is not None and not self._runs:
                    await self.close_idle()

        def finish(run: _Run) -> None:
            consume_exception(run)
            for computation in served:
                set_result_if_pending(computation.finished_run, run)

        for computation in served:
            computation.overdue_s = now_s() + _rerun_delay_s(call, writer.claim, writer.claim.age_s)
        # With `create_task`, an eager task factory could finish the run before `run` is assigned.
        run = asyncio.Task(run_and_close())
        self._runs.add(run)
        run.add_done_callback(finish)
        return run


async def _run(call: _Call, writer: ClaimWriter, *, is_first_run: bool) -> bytes:
    """Run the function, renew the claim until it returns, and store its result."""
    try:
        result = await writer.renew_during(call.compute)
    except BaseException as error:
        is_interrupted = isinstance(error, ComputationAbandonedError | asyncio.CancelledError)
        await writer.give_up(is_first_run=is_first_run, has_failed=not is_interrupted)
        raise
    stored = b'{"generation":%s,%s' % (msgspec.json.encode(writer.claim.generation), result[1:])
    reason = f"{len(stored)} bytes exceed the fixed limit of {MAX_RESULT_BYTES}"
    if len(stored) <= MAX_RESULT_BYTES:
        try:
            await writer.store(stored, call.function.ttl_ms / 1000)
        except ValueTooLarge as e:  # A client is also subject to the node's --max_body_bytes.
            reason = str(e)
        else:
            return result
    log.warning("%s: the result is too large to cache: %s", label_key(call.key), reason)
    await writer.give_up(is_first_run=is_first_run, has_failed=True)
    return result


def _finished_run(computations: list[_Computation]) -> _Run | None:
    futures = (computation.finished_run for computation in computations)
    return next((future.result() for future in futures if future.done()), None)


def _rerun_delay_s(call: _Call, claim: Claim, age_s: float) -> float:
    """Return the time from the start of the latest run until the next one, as of `age_s`."""
    return call.function.rerun_after_s * 2.0 ** claim.count_active_reruns(age_s)


def _needs_renewal(generation: Found, ttl_ms: int) -> bool:
    """Return whether a generation expires well before `ttl_ms` from now, where 0 means never."""
    if not generation.expires_ms:
        return False
    return not ttl_ms or generation.expires_ms < time.time() * 1000 + ttl_ms - GENERATION_MARGIN_MS


def consume_exception(future: asyncio.Future[Any]) -> None:
    """Mark the future's exception as retrieved. Waiting callers have already received it."""
    if not future.cancelled():
        future.exception()
