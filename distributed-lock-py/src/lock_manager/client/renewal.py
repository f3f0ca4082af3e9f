"""The renewal of a client's leases, on a background event loop."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby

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
    lease is due before the scheduled renewal, so short holds usually cause no thread switch.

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
        self._call_soon = call_soon
        self._after_renewal = after_renewal
        self._leases: dict[Lease, Callable[[], None]] = {}
        # The remaining attributes are written only by the background thread.
        self._due_s = math.inf  # When the leases are next examined.
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None

    def add(self, lease: Lease, on_lost: Callable[[], None]) -> None:
        """Start renewing a lease. `on_lost` is called on the background loop if a renewal fails."""
        self._leases[lease] = on_lost
        if lease.renew_at_s < self._due_s:
            self._call_soon(self._schedule, lease.renew_at_s)

    def remove(self, lease: Lease) -> None:
        """Stop renewing a lease."""
        self._leases.pop(lease, None)

    async def cancel_idle_timer(self) -> None:
        """Cancel the scheduled renewal if no lease needs it."""
        if self._task is None and self._timer is not None:
            self._timer.cancel()
            self._schedule_next()

    async def close(self) -> None:
        """Cancel the scheduled renewal and the one in progress."""
        self._leases.clear()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))
        if self._timer is not None:
            self._timer.cancel()
        self._due_s = math.inf

    def _schedule(self, due_s: float) -> None:
        if due_s < self._due_s:
            if self._timer is not None:
                self._timer.cancel()
            self._due_s = due_s
            delay_s = due_s - self._protocol.cluster.transport.now()
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._start_renewal)

    def _start_renewal(self) -> None:
        self._due_s = -math.inf  # No wakeup is needed, because the task schedules the next renewal.
        self._task = asyncio.create_task(self._renew_if_due(), name="lock keepalive")

    async def _renew_if_due(self) -> None:
        try:
            leases = list(self._leases)
            # Timers may fire a little early.
            soon_s = self._protocol.cluster.transport.now() + 0.001
            if any(lease.renew_at_s <= soon_s for lease in leases):
                await self._renew(leases)
                self._after_renewal()
            for lease, on_lost in list(self._leases.items()):
                if lease.lost:
                    self.remove(lease)
                    on_lost()
        finally:
            self._task = None
            self._schedule_next()

    def _schedule_next(self) -> None:
        # Reset the time before reading the leases. A lease that another thread adds in the meantime
        # is then either seen here or causes a wakeup.
        self._due_s = math.inf
        self._schedule(min((lease.renew_at_s for lease in list(self._leases)), default=math.inf))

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
