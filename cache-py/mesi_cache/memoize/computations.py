"""The protocol that computes each memoized result once for the whole cluster.

A caller that finds no result first *claims* the key: it uses compare-and-set to write a marker with
a unique token. Only that caller runs the function, while the others wait for the marker to change.
A second compare-and-set replaces the marker with the result.

An invalidation in between deletes the marker, so the second compare-and-set fails and the outdated
result is not cached. This is a strict version of the leases in "Scaling Memcache at Facebook" (NSDI
2013). Callers that were already waiting still receive that result. Later callers find no marker and
start a new computation.

A marker expires after `CLAIM_TTL_S` and is renewed while the function runs, so a crashed node
delays the waiting callers by at most that time.

Each function has a *generation*, a random number that is stored under a key of its own. Markers and
results record the generation that was current before the function was called, and count as absent
in any other generation. `invalidate_all` therefore only has to delete that one key. If the function
has a time to live, the generation expires some time after its last result. A program that creates
functions dynamically would otherwise leave a key behind for each of them.

An exception is not cached, and is raised to all callers in this process that were waiting for the
computation. While the node that stores a key is unavailable (see `circuit_breaker.py`), every
caller runs the function and nothing is cached.

Callers share no computation during such an outage, because they cannot determine whether it began
before an invalidation.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any, NamedTuple, Protocol, TypeVar

import msgspec

from mesi_cache.core.records import Cas
from mesi_cache.core.step import Found
from mesi_cache.core.stored_form import MAX_VALUE_BYTES
from mesi_cache.errors import CacheUnavailable, ValueTooLarge
from mesi_cache.log_labels import label_key
from mesi_cache.memoize.cached_function import CachedFunction, is_nested_call
from mesi_cache.memoize.circuit_breaker import Cache as GuardedCache
from mesi_cache.memoize.circuit_breaker import CircuitBreaker
from mesi_cache.validation import MAX_TTL_S

log = logging.getLogger(__name__)

CLAIM_TTL_S = 5.0
GENERATION_MARGIN_MS = 3_600_000  # A generation outlives its results by one or two of these.
MAX_RESULT_BYTES = MAX_VALUE_BYTES
# Two computations that need each other's results would wait forever, and a cycle across processes
# cannot be detected. A call from inside a computation therefore runs its function after this time.
NESTED_WAIT_S = 20.0  # Shorter than gunicorn's worker timeout.
RECHECK_INTERVAL_S = 0.05  # A waiter rereads the key this often, even without a notification.

T = TypeVar("T")
Compute = Callable[[], Awaitable[bytes]]
"""Runs the function and returns its encoded result, which is a JSON object."""


class WatchableCache(GuardedCache, Protocol):
    """The part of a cache that computations use."""

    async def changed(self, key: str, within_s: float) -> None:
        """Wait until `key` may have changed, for at most `within_s` seconds."""


class ComputationAbandonedError(Exception):
    """The caller that was to run the function has been interrupted. Another caller takes over."""


class _Header(msgspec.Struct):
    """The fields of a stored value that the protocol reads.

    `pending` is the token of a claim, "" for a released claim, or None for a result.
    """

    generation: str = ""
    pending: str | None = None


class _Call(NamedTuple):
    """A call that has no cached result."""

    key: str
    generation: str
    ttl_ms: int
    compute: Compute


_encode = msgspec.json.Encoder().encode
_decode_header = msgspec.json.Decoder(_Header).decode


class Computations:
    """The computations in progress for one cache on one event loop.

    A function is called only after its token has been stored under the key. Any caller that reads
    that token may therefore use the computation's result.
    """

    def __init__(
        self, cache: WatchableCache, backlog_moved_s: Callable[[], float] | None = None
    ) -> None:
        self._cache = cache
        self.breaker = CircuitBreaker(cache, backlog_moved_s)
        self._token_prefix = secrets.token_hex(8)
        self._token_numbers = count()
        self._running: dict[str, asyncio.Task[bytes]] = {}  # By token.
        self._claims: dict[str, asyncio.Task[asyncio.Task[bytes] | None]] = {}  # By cache key.
        self._unsent_reads: dict[str, asyncio.Task[Any]] = {}  # By cache key.

    async def result(
        self, function: CachedFunction, key: str, compute: Compute, unusable: bytes | None
    ) -> bytes:
        """Return the encoded result for `key`, from the cache or else from a computation.

        `unusable` is a stored result that the caller could not decode. It is replaced.
        """
        while True:
            try:
                source = await self._find_or_start(function, key, compute, unusable)
            except CacheUnavailable:
                break
            if source is None:
                log.warning(
                    "%s: calling the function directly after %.0f s, because memoized calls may be "
                    "waiting for each other",
                    label_key(key),
                    NESTED_WAIT_S,
                )
                break
            if isinstance(source, bytes):
                return source
            try:
                # Canceling one caller must not cancel the computation for the others.
                return await asyncio.shield(source)
            except ComputationAbandonedError:
                continue
        return await compute()

    async def _find_or_start(
        self, function: CachedFunction, key: str, compute: Compute, unusable: bytes | None
    ) -> bytes | asyncio.Task[bytes] | None:
        """Return the cached result, or a computation in this process that will produce it.

        Return None if a nested call has waited too long for another caller's computation.
        """
        loop, is_nested = asyncio.get_running_loop(), is_nested_call()
        deadline_s = loop.time() + NESTED_WAIT_S
        while True:
            key_read = self._share_read(key, lambda: self.breaker.read(key))
            generation = await asyncio.shield(
                self._share_read(function.generation_key, lambda: self._read_generation(function))
            )
            found = await asyncio.shield(key_read)
            token = _claim_token(found, generation)
            if token is None and found is not None and found.value != unusable:
                return found.value
            if token in self._running:
                running = self._running[token]
                if is_nested:
                    await asyncio.wait((running,), timeout=deadline_s - loop.time())
                return running if running.done() or not is_nested else None
            if key in self._claims:
                # Another task in this process is claiming the key. Its result may be invalidated
                # before this task resumes, so read the key again.
                await asyncio.wait((self._claims[key],))
            elif token and not token.startswith(self._token_prefix):
                # Wait only for a claim of another process. A token of this process that has no
                # running computation was orphaned by an outage, so it is replaced below.
                if is_nested and loop.time() >= deadline_s:
                    return None
                await self._cache.changed(key, RECHECK_INTERVAL_S)
            else:
                call = _Call(key, generation, function.ttl_ms, compute)
                claim = self._start_claim(call, found.version if found else 0)
                if (computation := await asyncio.shield(claim)) is not None:
                    return computation

    def _share_read(self, key: str, read: Callable[[], Awaitable[T]]) -> asyncio.Task[T]:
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

    def _start_claim(self, call: _Call, version: int) -> asyncio.Task[asyncio.Task[bytes] | None]:
        claim = asyncio.ensure_future(self._claim(call, version))
        self._claims[call.key] = claim
        claim.add_done_callback(lambda _: self._claims.pop(call.key, None))
        claim.add_done_callback(consume_exception)
        return claim

    async def _claim(self, call: _Call, version: int) -> asyncio.Task[bytes] | None:
        """Claim the key and start the computation. Return None if another caller was first.

        The function is called only after the claim has been stored, so the data that it reads is at
        least as new as the last invalidation.
        """
        token = f"{self._token_prefix}-{next(self._token_numbers)}"
        marker = _encode(_Header(call.generation, token))
        version = await self._replace(call.key, version, marker, CLAIM_TTL_S)
        if not version:
            return None
        computation = asyncio.ensure_future(self._compute(call, marker, version))
        self._running[token] = computation
        computation.add_done_callback(lambda _: self._running.pop(token, None))
        computation.add_done_callback(consume_exception)
        return computation

    async def _compute(self, call: _Call, marker: bytes, version: int) -> bytes:
        """Run the function, renew the claim until it returns, and store its result.

        `version` is the version of the claim. It becomes 0 once the claim has been lost.
        """
        key = call.key
        task = asyncio.ensure_future(call.compute())
        try:
            while not (await asyncio.wait((task,), timeout=CLAIM_TTL_S / 3))[0]:
                version = await self._try_replace(key, version, marker, CLAIM_TTL_S)
            result = task.result()
        except BaseException:
            task.cancel()
            await self._release_claim(key, version)
            raise
        stored = b'{"generation":%s,%s' % (_encode(call.generation), result[1:])
        reason = f"{len(stored)} bytes exceed the fixed limit of {MAX_RESULT_BYTES}"
        if len(stored) <= MAX_RESULT_BYTES:
            try:
                await self._try_replace(key, version, stored, call.ttl_ms / 1000)
            except ValueTooLarge as e:  # A client is also subject to the node's --max_body_bytes.
                reason = str(e)
            else:
                return result
        log.warning("%s: the result is too large to cache: %s", label_key(key), reason)
        await self._release_claim(key, version)
        return result

    async def _release_claim(self, key: str, version: int) -> None:
        """Let the next caller claim `key`. The marker of a released claim expires after 1 ms."""
        await self._try_replace(key, version, _encode(_Header(pending="")), 0.001)

    async def _try_replace(self, key: str, version: int, value: bytes, ttl: float) -> int:
        """Like `_replace`, but return 0 if the claim is already lost or the cache is down."""
        try:
            return await self._replace(key, version, value, ttl) if version else 0
        except CacheUnavailable:
            return 0

    async def _replace(self, key: str, version: int, value: bytes, ttl: float) -> int:
        """Compare-and-set `key`. Return the new version, or 0 if `version` is outdated."""
        outcome = await self.breaker.change(key, Cas(version, value, round(ttl * 1000)))
        return outcome.version if outcome.status == "done" else 0


def _needs_renewal(generation: Found, ttl_ms: int) -> bool:
    """Return whether a generation expires well before `ttl_ms` from now, where 0 means never."""
    if not generation.expires_ms:
        return False
    return not ttl_ms or generation.expires_ms < time.time() * 1000 + ttl_ms - GENERATION_MARGIN_MS


def _claim_token(found: Found | None, generation: str) -> str | None:
    """Return the token of a claim, None for a result, or "" if the key is free to be claimed."""
    if found is None:
        return ""
    try:
        header = _decode_header(found.value)
    except msgspec.MsgspecError:  # The value was not written by `memoize`.
        return ""
    return header.pending if header.generation == generation else ""


def consume_exception(future: asyncio.Future[Any]) -> None:
    """Mark the future's exception as retrieved. Waiting callers have already received it."""
    if not future.cancelled():
        future.exception()
