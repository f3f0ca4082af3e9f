"""The claim, a marker that occupies the key of a memoized call while its function runs.

A claim has a unique token, which stays the same until a result replaces the claim. An invalidation
deletes the claim, and its token never returns. A run that began after the token was stored may
therefore replace the claim with its result for as long as it finds that token.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from mesi_cache.client.memoize.circuit_breaker import CircuitBreaker
from mesi_cache.core.records import Cas
from mesi_cache.errors import CacheUnavailable
from mesi_cache.vendor.nodekit.system.tasks import start_restarting

CLAIM_TTL_S = 5.0
RELEASED_TTL_S = 1.0  # Long enough for the waiting callers to read that the run has failed.


class Claim(msgspec.Struct, frozen=True, omit_defaults=True):
    """The fields of a stored value that the protocol reads.

    Times are durations, because the clocks of two processes may differ.

    Attributes:
        generation: The function's generation at the time of the claim.
        pending: The token of the claim, "" if the key is free, or None if the value is a result.
        age_s: The time from the start of the latest rerun, or else of the first run, until this
            value was written. It may be too low, but is never too high.
        reruns: The number of runs that were started because the earlier ones took too long.
        active_reruns: By the number of each rerun that has not ended, the value of `age_s` up to
            which it counts as in progress. The rerun extends that time whenever it renews the
            claim, so the entry of a dead process expires. A worker of 0.8.0 drops this field.
        failures: The number of runs that raised or whose result was too large. A new claim takes
            over the count of a released one, so that a waiting caller cannot miss an increase.
    """

    generation: str = ""
    pending: str | None = None
    age_s: float = 0.0
    reruns: int = 0
    failures: int = 0
    active_reruns: dict[int, float] = {}

    def count_active_reruns(self, age_s: float) -> int:
        """Return the number of reruns that are in progress when the claim has that age."""
        return sum(until_s > age_s for until_s in self.active_reruns.values())

    def with_rerun(self, age_s: float) -> Claim:
        """Return the claim for a rerun that starts when this claim has that age."""
        active = {
            n: until_s - age_s for n, until_s in self.active_reruns.items() if until_s > age_s
        }
        active[self.reruns + 1] = CLAIM_TTL_S
        return replace(self, age_s=0.0, reruns=self.reruns + 1, active_reruns=active)


_decode = msgspec.json.Decoder(Claim).decode


def parse_claim(value: bytes, generation: str) -> Claim:
    """Decode a stored value. The key counts as free if the value is not from `generation`."""
    with suppress(msgspec.MsgspecError):  # The value is absent, or was not written by `memoize`.
        if (claim := _decode(value)).generation == generation:
            return claim
    return Claim(generation, "")


def now_s() -> float:
    """Return the time on the event loop's clock."""
    return asyncio.get_running_loop().time()


class ClaimWriter:
    """The writes of one run to its claim. Other runs may write to the same claim.

    Attributes:
        claim: The claim as this run last read or created it. Its token is "" once it is lost.
    """

    def __init__(self, breaker: CircuitBreaker, key: str, claim: Claim, version: int) -> None:
        self._breaker = breaker
        self._key = key
        self.claim = claim
        self._version = version
        self._started_s = now_s() - claim.age_s  # The time from which `age_s` counts.
        self._rerun_number = 0  # 0 unless this run is a rerun.

    async def acquire(self) -> bool:
        """Store the claim, and return whether this caller was the first to change the key."""
        self._rerun_number = self.claim.reruns
        return await self._compare_and_set(msgspec.json.encode(self.claim), CLAIM_TTL_S)

    async def renew_during(self, work: Callable[[], Awaitable[bytes]]) -> bytes:
        """Return the result of `work`, and renew the claim meanwhile."""
        renewal: asyncio.TimerHandle | asyncio.Task[None]

        def start_renewing() -> None:
            nonlocal renewal
            renewal = start_restarting("renew the claim of a memoized call", self._keep_alive)

        # Most runs end before the first renewal, and a timer costs much less than a canceled task.
        renewal = asyncio.get_running_loop().call_later(CLAIM_TTL_S / 3, start_renewing)
        try:
            return await work()
        finally:
            renewal.cancel()

    async def _keep_alive(self) -> None:
        while self.claim.pending:
            await self._update(lambda: (self._encode_claim(is_running=True), CLAIM_TTL_S))
            await asyncio.sleep(CLAIM_TTL_S / 3)

    async def store(self, result: bytes, ttl_s: float) -> None:
        """Replace the claim with a result, unless the claim is lost."""
        await self._update(lambda: (result, ttl_s))

    async def give_up(self, *, is_first_run: bool, has_failed: bool) -> None:
        """Record that the run has no result to store.

        Only a run that has had no rerun releases the claim. Otherwise another run may still deliver
        a result, and the claim expires if none is left to renew it.
        """

        def build() -> tuple[bytes, float]:
            failures = self.claim.failures + has_failed
            if is_first_run and not self.claim.reruns:
                return msgspec.json.encode(
                    Claim(self.claim.generation, "", failures=failures)
                ), RELEASED_TTL_S
            return self._encode_claim(is_running=False, failures=failures), CLAIM_TTL_S

        await self._update(build)

    def _encode_claim(self, *, is_running: bool, **changes: int) -> bytes:
        age_s = now_s() - self._started_s
        active = self.claim.active_reruns.copy()
        active.pop(self._rerun_number, None)
        if self._rerun_number and is_running:
            active[self._rerun_number] = age_s + CLAIM_TTL_S
        return msgspec.json.encode(
            replace(self.claim, age_s=age_s, active_reruns=active, **changes)
        )

    async def _update(self, build: Callable[[], tuple[bytes, float]]) -> None:
        """Write the value and TTL that `build` returns, unless the claim is lost or unavailable."""
        with suppress(CacheUnavailable):
            while self.claim.pending and not await self._compare_and_set(*build()):
                found = await self._breaker.read(self._key)
                claim = parse_claim(found.value if found else b"", self.claim.generation)
                if found and claim.pending == self.claim.pending:
                    known_s = self._started_s if claim.reruns == self.claim.reruns else math.inf
                    self._started_s = min(known_s, now_s() - claim.age_s)
                    self.claim, self._version = claim, found.version
                else:
                    self.claim = replace(self.claim, pending="")

    async def _compare_and_set(self, value: bytes, ttl_s: float) -> bool:
        operation = Cas(self._version, value, round(ttl_s * 1000))
        outcome = await self._breaker.change(self._key, operation)
        if outcome.status == "done":
            self._version = outcome.version
        return outcome.status == "done"
