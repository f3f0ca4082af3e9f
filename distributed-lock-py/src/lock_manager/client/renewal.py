"""The renewal of a client's leases, on a background event loop."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby

from lock_manager.client.background import Alarm
from lock_manager.client.errors import LockError, Misconfigured, Unavailable
from lock_manager.client.leases import KEEPALIVES_PER_LEASE, Lease
from lock_manager.client.protocol import RETRY_PAUSE_S, LockProtocol

# The bounds on how long one keepalive is retried. The upper bound is low because leases that are
# granted in the meantime are not renewed until the next keepalive.
MIN_KEEPALIVE_TIMEOUT_S = 0.05
MAX_KEEPALIVE_TIMEOUT_S = 1.5
MAX_KEEPALIVE_TOKENS = 500  # This keeps a keepalive below 1 MiB, even with the longest names.

log = logging.getLogger(__name__)


class Renewer:
    """Renews all leases together whenever the earliest one is due.

    `add` and `remove` may be called from any thread. They wake the background thread only if a new
    lease is due before the others, so short holds usually cause no thread switch.

    Args:
        protocol: The protocol to use on the background loop.
        call_soon: Schedules a callback on the background loop from any thread.
        after_renewal: Called on the background loop after each round of keepalives.
    """

    def __init__(
        self,
        protocol: LockProtocol,
        call_soon: Callable[..., None],
        after_renewal: Callable[[], None],
    ) -> None:
        self._protocol = protocol
        self._after_renewal = after_renewal
        self._leases: dict[Lease, Callable[[], None]] = {}
        self._renewal = Alarm(call_soon, protocol.cluster.transport.now, self._start_renewal)
        # A keepalive may still be waiting for its response when a lease expires.
        self._expiry = Alarm(call_soon, protocol.cluster.transport.now, self._report_losses)
        self._task: asyncio.Task[None] | None = None

    def add(self, lease: Lease, on_lost: Callable[[], None]) -> None:
        """Start renewing a lease. `on_lost` is called on the background loop if it is lost."""
        self._leases[lease] = on_lost
        self._renewal.set(lease.renew_at_s)
        self._expiry.set(lease.expires_s)

    def remove(self, lease: Lease) -> None:
        """Stop renewing a lease."""
        self._leases.pop(lease, None)

    async def cancel_idle_timers(self) -> None:
        """Cancel the timers that no lease needs."""
        self._renewal.cancel()
        self._expiry.cancel()
        self._schedule_next()

    async def close(self) -> None:
        """Cancel the timers and the renewal in progress."""
        self._leases.clear()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))
        await self.cancel_idle_timers()

    def _start_renewal(self) -> None:
        if self._task is None:  # Otherwise that task schedules the next renewal.
            self._task = asyncio.create_task(self._renew_if_due(), name="lock keepalive")

    async def _renew_if_due(self) -> None:
        try:
            leases, now_s = list(self._leases), self._protocol.cluster.transport.now()
            if any(lease.renew_at_s <= now_s for lease in leases):
                await self._renew(leases)
                self._after_renewal()
        finally:
            self._task = None
            self._schedule_next()

    def _schedule_next(self) -> None:
        self._report_losses()
        self._renewal.set(min((lease.renew_at_s for lease in list(self._leases)), default=math.inf))

    def _report_losses(self) -> None:
        for lease, on_lost in list(self._leases.items()):
            if lease.lost:
                self.remove(lease)
                on_lost()
        self._expiry.set(min((lease.expires_s for lease in list(self._leases)), default=math.inf))

    async def _renew(self, leases: list[Lease]) -> None:
        interval_s = min(lease.duration_s for lease in leases) / KEEPALIVES_PER_LEASE
        timeout_s = min(max(interval_s, MIN_KEEPALIVE_TIMEOUT_S), MAX_KEEPALIVE_TIMEOUT_S)
        now = self._protocol.cluster.transport.now
        started_s = now()
        try:
            async with asyncio.TaskGroup() as keepalives:
                for group in _keepalive_groups(leases):
                    keepalives.create_task(self._protocol.renew(group, timeout_s=timeout_s))
        except* LockError as errors:
            error = errors.exceptions[0]
            log.warning("keepalive failed: %s", error)
            # After a timeout, retry immediately, because the leases are running out.
            if isinstance(error, Misconfigured) or not isinstance(error, Unavailable):
                await asyncio.sleep(RETRY_PAUSE_S)
            elif (pause_s := started_s + min(timeout_s, RETRY_PAUSE_S) - now()) > 0:
                await asyncio.sleep(pause_s)  # A long `Retry-After` makes a request fail early.


def _keepalive_groups(leases: Sequence[Lease]) -> Iterator[list[Lease]]:
    """Split leases into groups that have one owner and fit in one keepalive."""
    by_owner = sorted(leases, key=lambda lease: lease.owner)
    for _, owner_leases in groupby(by_owner, lambda lease: lease.owner):
        group: list[Lease] = []
        token_count = 0
        for lease in owner_leases:
            if token_count + len(lease.tokens) > MAX_KEEPALIVE_TOKENS:
                yield group
                group, token_count = [], 0
            group.append(lease)
            token_count += len(lease.tokens)
        yield group
