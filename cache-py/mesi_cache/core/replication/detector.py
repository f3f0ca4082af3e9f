"""Failure detection from heartbeats, and routes around a broken link.

A wrong suspicion costs a failover, but never correctness.

The queries run for every heartbeat from every peer. Each one therefore checks the oldest contact
first, and examines the individual peers only if one of them is late.

Heartbeats list the members that the sender receives directly. Two members that cannot reach each
other relay their messages through a third. Excluding one of the two would also be safe, but would
leave that node's clients, or its host program, without service.
"""

from collections.abc import Sequence

from mesi_cache.core.replication_messages import Heartbeat

HEARTBEATS_PER_LEASE = 8
MISSED_HEARTBEATS = 3  # A link counts as broken after this many intervals without a heartbeat.
LONG_PAUSE_MS = 600_000


class FailureDetector:
    """The latest status of each peer, and how long ago it arrived."""

    def __init__(self, me: str, peers: Sequence[str], lease_ms: float) -> None:
        self._me = me
        self._peers = peers
        self._lease_ms = lease_ms
        self.interval_ms = lease_ms / HEARTBEATS_PER_LEASE
        self.heartbeats: dict[str, Heartbeat] = {}  # The latest of each peer, however old it is.
        # When a message last arrived by any route, or 0.
        self._contact_ms = dict.fromkeys(peers, 0.0)
        # When a heartbeat last arrived without a relay, or minus infinity.
        self._direct_ms = dict.fromkeys(peers, float("-inf"))
        # The peers that have sent no heartbeat, or whose latest one lacks a member in `direct`.
        self._partly_connected = set(peers)
        # When this process started or last resumed from a pause. Silence counts only from then.
        self._listening_since_ms = 0.0
        self._checked_ms = float("-inf")  # The latest call of `note_running`, if there was one.
        self._long_pause_ended_ms = float("-inf")  # The latest pause above `LONG_PAUSE_MS`, if any.

    def note_running(self, now_ms: float) -> None:
        """Record that this process is running. Time for which it was paused is not silence."""
        if now_ms - self._checked_ms > MISSED_HEARTBEATS * self.interval_ms:
            self._listening_since_ms = now_ms
            if LONG_PAUSE_MS < now_ms - self._checked_ms < float("inf"):
                self._long_pause_ended_ms = now_ms
        self._checked_ms = now_ms

    def is_after_long_pause(self, now_ms: float) -> bool:
        """Return whether this process has resumed from a long pause within the last lease."""
        self.note_running(now_ms)
        return now_ms < self._long_pause_ended_ms + self._lease_ms

    def note_contact(self, source: str, now_ms: float) -> None:
        """Record that a message from `source` has arrived."""
        self._contact_ms[source] = now_ms

    def on_heartbeat(
        self, source: str, heartbeat: Heartbeat, now_ms: float, *, is_direct: bool
    ) -> bool:
        """Record a heartbeat. Return False if a later one from that peer has already arrived."""
        if is_direct:
            self._direct_ms[source] = now_ms
        previous = self.heartbeats.get(source)
        if previous is not None and _order(previous) > _order(heartbeat):
            return False
        self.heartbeats[source] = heartbeat
        if previous is None or previous.direct != heartbeat.direct:
            if {self._me, *self._peers} <= {source, *heartbeat.direct}:
                self._partly_connected.discard(source)
            else:
                self._partly_connected.add(source)
        return True

    def _oldest_contact_ms(self) -> float:
        return min(self._contact_ms.values(), default=float("inf"))

    def is_full_mesh(self, now_ms: float) -> bool:
        """Return whether every peer is in contact, and reports a direct link from every member."""
        cutoff_ms = now_ms - MISSED_HEARTBEATS * self.interval_ms
        return not self._partly_connected and self._oldest_contact_ms() > cutoff_ms

    def silent_peers(self, now_ms: float, duration_ms: float | None = None) -> tuple[str, ...]:
        """Return the peers that have sent nothing for `duration_ms`, which defaults to a lease."""
        cutoff_ms = now_ms - (duration_ms or self._lease_ms)
        if self._oldest_contact_ms() > cutoff_ms:
            return ()
        return tuple(peer for peer in self._peers if self._silent_since_ms(peer) <= cutoff_ms)

    def next_silence_ms(self, now_ms: float) -> float:
        """Return the next time at which `silent_peers` can grow."""
        earliest_ms = max(self._listening_since_ms, self._oldest_contact_ms()) + self._lease_ms
        if earliest_ms > now_ms:
            return earliest_ms
        times = (self._silent_since_ms(peer) + self._lease_ms for peer in self._peers)
        return min((at_ms for at_ms in times if at_ms > now_ms), default=float("inf"))

    def _silent_since_ms(self, peer: str) -> float:
        return max(self._listening_since_ms, self._contact_ms[peer])

    def live_heartbeats(
        self, now_ms: float, max_age_ms: float | None = None
    ) -> dict[str, Heartbeat]:
        """Return the latest heartbeat of each peer that was in contact within `max_age_ms`."""
        cutoff_ms = now_ms - (max_age_ms or self._lease_ms)
        if self._oldest_contact_ms() > cutoff_ms:
            return self.heartbeats.copy()
        return {
            peer: heartbeat
            for peer, heartbeat in self.heartbeats.items()
            if self._contact_ms[peer] > cutoff_ms
        }

    def direct_peers(self, now_ms: float) -> tuple[str, ...]:
        """Return the peers whose heartbeats currently arrive without a relay."""
        cutoff_ms = now_ms - MISSED_HEARTBEATS * self.interval_ms
        if min(self._direct_ms.values(), default=now_ms) > cutoff_ms:
            return tuple(sorted(self._direct_ms))
        return tuple(peer for peer, at_ms in sorted(self._direct_ms.items()) if at_ms > cutoff_ms)

    def is_fully_connected(self, now_ms: float) -> bool:
        """Return whether all live members have direct links to each other."""
        if self.is_full_mesh(now_ms):
            return True
        heartbeats = self.live_heartbeats(now_ms)
        members = {*heartbeats, self._me}
        return all(members <= {peer, *status.direct} for peer, status in heartbeats.items())

    def relays(self, now_ms: float) -> dict[str, str]:
        """Return a relay for each peer that this member can reach only through a third one."""
        if self.is_full_mesh(now_ms):
            return {}
        heartbeats = self.live_heartbeats(now_ms, MISSED_HEARTBEATS * self.interval_ms)
        neighbors = [peer for peer in sorted(heartbeats) if self._me in heartbeats[peer].direct]
        relays: dict[str, str] = {}
        for target in self._peers:
            if target in neighbors:
                continue
            status = heartbeats.get(target)
            for relay in neighbors:
                # Without news from the target, assume that its links work in both directions.
                if relay in status.direct if status else target in heartbeats[relay].direct:
                    relays[target] = relay
                    break
        return relays


def _order(heartbeat: Heartbeat) -> tuple[int, int, float]:
    return heartbeat.incarnation, heartbeat.view_number, heartbeat.sent_ms
