"""The supervision of requests that depend on one of the application's event loops.

A task can block its loop while the requests of other tasks are in flight. A grant may then wait in
a socket until its lease expires, and a release may never be sent. The background thread therefore
pings each loop that has such requests, and acts in place of a loop that does not respond.

For such a loop, the thread renews all leases of the waiting client IDs, and repeats the releases.
"""

import logging
import math
from collections.abc import Callable
from itertools import islice

from lock_manager.client.background import Alarm, CallerLoop, ClientThread
from lock_manager.client.claims import CallerClaim
from lock_manager.client.cluster import Cluster
from lock_manager.client.errors import LockError

CHECK_INTERVAL_S = 0.1
# An overloaded loop is slow too, and sending its releases twice would only add to the load.
RELEASE_AFTER_STALL_S = 0.5
RENEWALS_PER_LEASE = 4
# Each of thousands of waiters can have its own client ID. The earliest ones get their locks first.
MAX_RENEWED_IDS = 500


log = logging.getLogger(__name__)


class Watchdog[C: CallerClaim]:
    """An object that renews undelivered grants, and finds the releases that no loop is sending.

    `watch` and `forget` may be called from any thread. A busy client wakes the background thread
    once in each interval, and an idle one does not wake it at all.

    Args:
        background: The background thread.
        cluster: The cluster to use on that thread.
        abandon: Makes the background thread release or withdraw a claim.
    """

    def __init__(
        self, background: ClientThread, cluster: Cluster, abandon: Callable[[C], None]
    ) -> None:
        self._now = background.now
        self._cluster = cluster
        self._abandon = abandon
        self._claims: dict[C, CallerLoop | None] = {}
        self._alarm = Alarm(background.call_soon, background.now, self._check)
        self._renewed_s: dict[str, float] = {}  # By client ID, for as long as a loop is blocked.

    def watch(self, claim: C, caller: CallerLoop | None) -> None:
        """Supervise a claim whose requests `caller` sends. None stands for an unawaited release."""
        self._claims[claim] = caller
        if not self._alarm.is_set:
            self._alarm.set(self._now() + CHECK_INTERVAL_S)

    def forget(self, claim: C) -> None:
        """Stop supervising a claim."""
        self._claims.pop(claim, None)

    def _check(self) -> None:
        claims, now_s = self._claims.copy(), self._now()
        if claims:
            self._alarm.set(now_s + CHECK_INTERVAL_S)
        stalls_s = {
            caller: math.inf if caller is None else caller.measure_stall_s(now_s)
            for caller in dict.fromkeys(claims.values())
        }
        if any(stalls_s.values()):
            self._act_for({claim: stalls_s[caller] for claim, caller in claims.items()})
        else:
            self._renewed_s.clear()

    def _act_for(self, stalls_s: dict[C, float]) -> None:
        """Do what is due for each claim, given for how long its loop has not responded."""
        intervals_s: dict[str, float] = {}
        for claim, stall_s in stalls_s.items():
            interval_s = (claim.spec.options.ttl_ms or math.inf) / 1000 / RENEWALS_PER_LEASE
            if claim.is_ended:
                if stall_s >= RELEASE_AFTER_STALL_S:
                    self._abandon(claim)
            elif claim.request_body is not None and stall_s >= interval_s:
                shortest_s = intervals_s.get(claim.client_id, math.inf)
                intervals_s[claim.client_id] = min(shortest_s, interval_s)
        for client_id, interval_s in islice(intervals_s.items(), MAX_RENEWED_IDS):
            if self._now() - self._renewed_s.get(client_id, -math.inf) >= interval_s:
                self._renewed_s[client_id] = self._now()
                self._cluster.transport.spawn(self._renew(client_id, 2 * interval_s))

    async def _renew(self, client_id: str, timeout_s: float) -> None:
        """Renew all leases of a client ID, because the tokens of undelivered grants are unknown."""
        body = {"client_id": client_id}
        try:
            await self._cluster.post("/keepalive", body, timeout_s=timeout_s)
        except LockError as error:
            log.warning("keepalive failed: %s", error)
