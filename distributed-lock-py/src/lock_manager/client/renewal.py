"""The renewal of a client's leases, on a background event loop.

A keepalive without a response may be waiting for a slow cluster, or for a frozen leader. The first
calls for patience, and the second for a new request. The client cannot know which, so it does both:

* A lease's regular keepalive stays open for the duration of the lease, up to 30 s.
* While it is late, retries are sent beside it. Each starts a new search for the leader, and is
  abandoned when the next one starts.

For example, a lease of 10 s has a regular keepalive at 0 s, and retries at 1.5 s and 3 s. A third
of the lease has then passed, so the keepalive at 4.5 s is a regular one again. The first response
ends the retries.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby

from lock_manager.client.background import Alarm
from lock_manager.client.errors import LockError
from lock_manager.client.leases import KEEPALIVES_PER_LEASE, Lease
from lock_manager.client.protocol import RETRY_PAUSE_S, LockProtocol
from lock_manager.vendor.nodekit.system.tasks import BackgroundTasks

# The bounds on the time after which a keepalive is late. Between them, it is the renewal interval.
MIN_LATE_KEEPALIVE_S = 0.05
MAX_LATE_KEEPALIVE_S = 1.5
MAX_KEEPALIVE_TOKENS = 500  # This keeps a keepalive below 1 MiB, even with the longest names.

log = logging.getLogger(__name__)


class Renewer:
    """Renews all leases together whenever the earliest one is due.

    `add` and `remove` may be called from any thread. They wake the background thread only if a new
    lease is due before the others, so short holds usually cause no thread switch.

    Args:
        protocol: The protocol to use on the background loop.
        call_soon: Schedules a callback on the background loop from any thread.
    """

    def __init__(self, protocol: LockProtocol, call_soon: Callable[..., None]) -> None:
        self._protocol = protocol
        self._now = protocol.cluster.transport.now
        self._leases: dict[Lease, Callable[[], None]] = {}
        self._renewal = Alarm(call_soon, self._now, lambda: self._tasks.spawn(self._run_round()))
        # A keepalive may still be waiting for its response when a lease expires.
        self._expiry = Alarm(call_soon, self._now, self._report_losses)
        self._tasks = BackgroundTasks(
            lambda error: log.error("lease renewal failed, retrying", exc_info=error)
        )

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
        """Cancel the timers and the keepalives in flight."""
        self._leases.clear()
        await self._tasks.stop()
        await self.cancel_idle_timers()

    async def _run_round(self) -> None:
        """Send the keepalives that are due. Rounds may overlap, but they never share a lease."""
        now_s = self._now()
        idle = [lease for lease in list(self._leases) if lease.retry_at_s < math.inf]
        leases = [lease for lease in idle if lease.next_keepalive_s <= now_s]
        # A mere retry leaves out the other leases, because the cluster may be overloaded.
        if any(lease.regular_at_s <= now_s for lease in leases):
            leases = idle
        try:
            if leases:
                await self._renew(leases)
        finally:
            for lease in leases:
                lease.retry_at_s = now_s + min(lease.interval_s, RETRY_PAUSE_S)
            self._schedule_next()

    def _schedule_next(self) -> None:
        due_s = min((lease.next_keepalive_s for lease in list(self._leases)), default=math.inf)
        self._renewal.set(due_s)
        self._report_losses()
        if not self._leases:  # Regular keepalives may still be open.
            self._tasks.cancel_all()

    def _report_losses(self) -> None:
        for lease, on_lost in list(self._leases.items()):
            if lease.lost:
                self.remove(lease)
                # The loop logs a callback's exception, which then affects no other lease.
                asyncio.get_running_loop().call_soon(on_lost)
        self._expiry.set(min((lease.expires_s for lease in list(self._leases)), default=math.inf))

    async def _renew(self, leases: list[Lease]) -> None:
        """Send keepalives, and wait until all have ended or are late."""
        for lease in leases:
            lease.retry_at_s = math.inf
        self._schedule_next()  # Another lease may become due during this round.
        interval_s = min(lease.interval_s for lease in leases)
        late_s = min(max(interval_s, MIN_LATE_KEEPALIVE_S), MAX_LATE_KEEPALIVE_S)
        cluster = self._protocol.cluster
        node, started_s = cluster.nodes.preferred, self._now()
        keepalives = [
            self._tasks.spawn(self._send_keepalive(group, started_s, late_s))
            for group in _keepalive_groups(leases)
        ]
        _, late = await asyncio.wait(keepalives, timeout=late_s)
        if late:  # The retries start at another node, unless this one has responded to a probe.
            cluster.monitor.suspect(node, started_s)

    async def _send_keepalive(self, group: list[Lease], now_s: float, timeout_s: float) -> None:
        """Renew a group of leases. `timeout_s` applies unless a regular keepalive is due."""
        if any(lease.regular_at_s <= now_s for lease in group):
            timeout_s = KEEPALIVES_PER_LEASE * max(lease.interval_s for lease in group)
            for lease in group:
                lease.regular_at_s = now_s + lease.interval_s
        try:
            await self._protocol.renew(group, timeout_s=timeout_s)
        except LockError as error:
            log.warning("keepalive failed: %s", error)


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
