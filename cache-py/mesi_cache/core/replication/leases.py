"""Member leases, which keep two terms from being served at the same time.

A member acts as a home and serves cached copies only while it holds a lease for its term from a
majority, which includes itself. A member grants leases for a term only after each lease that it
granted for an earlier term has expired or been given up. Any two majorities overlap, so all leases
that are valid at one instant belong to the same term.

A member that enters a new term begins a new epoch, drops all copies and gives up its lease. A
planned handover thus waits for no lease, and a failover waits only for that of the failed member.
That one lease ends both of the member's roles, as a home and as a sharer. Dropping only the copies
of the keys that moved would keep the caches warm, but the correctness argument for restarts would
no longer cover a failover.
"""

from collections.abc import Sequence

from mesi_cache.core.replication_messages import Heartbeat, LeaseGrant
from mesi_cache.core.step import NEVER, Step, usable_ms


class MemberLeases:
    """The lease that this member holds, and the leases that it has granted to its peers."""

    def __init__(self, peers: Sequence[str], term: int, lease_ms: int) -> None:
        self._peers = peers
        self._lease_ms = lease_ms
        self._grants_needed = (len(peers) + 1) // 2  # From peers, to make a majority.
        self._term = term
        # The end of the latest lease that each peer was granted for the current term.
        self._granted_until: dict[str, float] = {}
        # The same for earlier terms. An entry is removed when it expires or its peer reaches the
        # current term. No lease is granted, and `until_ms` is not extended, while any remains.
        self._earlier_until: dict[str, float] = {}
        self._requests: dict[str, Heartbeat] = {}  # Heartbeats that have not got a grant yet.
        self._held_until: dict[str, float] = {}  # The grants that this member holds, by peer.
        # The end of this member's lease: the time until which a majority's grants for the current
        # term last. It is 0 until there is such a majority, and a new term resets it.
        self.until_ms = 0.0

    def assume_granted(self, until_ms: float) -> None:
        """Account for the leases that this member may have granted before it restarted."""
        self._granted_until = dict.fromkeys(self._peers, until_ms)
        if self._term:
            self._earlier_until = dict(self._granted_until)

    def start_term(self, term: int) -> None:
        """Give up this member's lease, and stop granting leases for the previous term."""
        for peer, until_ms in self._granted_until.items():
            self._earlier_until[peer] = max(until_ms, self._earlier_until.get(peer, 0.0))
        self._term, self._granted_until, self._held_until, self.until_ms = term, {}, {}, 0.0

    def on_heartbeat(self, source: str, heartbeat: Heartbeat) -> None:
        """Record a peer's request for a lease. `grant` responds to it."""
        self._requests[source] = heartbeat

    def grant(self, step: Step, *, is_term_durable: bool = True) -> None:
        """Grant the requested leases, unless a lease of an earlier term may still be in use.

        After a restart, a member whose term is not durable would grant leases for an earlier term
        again. It therefore votes only for its own lease, which ends with its process.
        """
        requests = {
            peer: request for peer, request in self._requests.items() if request.term == self._term
        }
        # A peer that has reached this term has given up its earlier lease.
        self._earlier_until = {
            peer: until_ms
            for peer, until_ms in self._earlier_until.items()
            if until_ms > step.now_ms and peer not in requests
        }
        if self._earlier_until:
            return
        for peer, request in requests.items() if is_term_durable else ():
            del self._requests[peer]
            self._granted_until[peer] = step.now_ms + self._lease_ms
            grant = LeaseGrant(
                request.members_version,
                self._term,
                request.incarnation,
                request.sent_ms,
                self._lease_ms,
            )
            step.send.append((peer, grant))
        ends = sorted(self._held_until.values(), reverse=True)
        if 0 < self._grants_needed <= len(ends):
            self.until_ms = ends[self._grants_needed - 1]

    def on_grant(self, source: str, grant: LeaseGrant) -> None:
        """Record a peer's grant. It counts once `grant` has added this member's own vote."""
        if grant.term == self._term:
            until_ms = grant.sent_ms + usable_ms(grant.lease_ms)
            self._held_until[source] = max(until_ms, self._held_until.get(source, 0.0))

    def next_tick_ms(self) -> float:
        """Return when the last lease of an earlier term expires."""
        return max(self._earlier_until.values(), default=NEVER)
