"""One leader's epoch: appending, replicating and committing its records.

```
 propose ─▶ seq ─▶ own log ──────────┐
                └▶ Append to replicas │ AppendReply(upto)
                        ▼             ▼
                 the majority-th highest of (own, match...) = committed
```

An epoch begins with its seal. The leader *serves* once a majority has installed that; before, a
failure simply leaves the partition to the next candidate. Replicas acknowledge prefixes, so the
cost of an acknowledgement does not depend on how many records it covers.

Under load, the followers that the last commit did without are *spare*: the node may gather what it
sends them for some milliseconds, so that they sync once for many batches.

*Learners* are followers that count in no majority: they copy the partition before they are named as
replicas in the next seal, so that the change itself takes no longer than an election.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection

from message_queue.core.messages import (
    Ack,
    Append,
    AppendRecord,
    AppendReply,
    LeaveJoint,
    LogEntry,
    Put,
    Seal,
    Set,
    last_seq,
    put_entry,
)
from message_queue.core.replication.state import PartitionState
from message_queue.core.replication.step import (
    AckDraft,
    Committed,
    Draft,
    Gained,
    OwnWrite,
    PutDraft,
    Quorum,
    RunDraft,
    Step,
)

IN_FLIGHT_MAX = 16_384
"""Records sent to a replica and not yet acknowledged by it; beyond that it has to catch up first.
"""
BUSY_MS = 2
"""A batch that follows a commit within this time will hardly be the last."""


class Progress:
    """How far one follower is, as its leader knows."""

    __slots__ = ("asked_ms", "match", "renewed_ms", "sent")

    def __init__(self, asked_ms: int, renewed_ms: int) -> None:
        self.match = -1
        """Records 1..match are durable there; 0: its seal is; -1: not sealed, or not known."""
        self.sent = 0
        self.asked_ms = asked_ms
        """When something unanswered was sent (again) last."""
        self.renewed_ms = renewed_ms
        """The lease runs from here: when the renewal that it answered was *sent*."""


class Leadership:
    """Invariants: committed <= last; match only grows (but for a replica that lost its disk);
    every seq in (window's first .. last) is in the window.
    """

    def __init__(
        self, step: Step, state: PartitionState, epoch: int, lease_starts: dict[int, int]
    ) -> None:
        """``lease_starts``: when the voters were asked that gave their first lease."""
        self._step = step
        self._state = state
        self.epoch = epoch
        self.last = 0
        self.own = -1
        """Records 1..own are durable here; -1: not even the seal."""
        self.committed = 0
        self._spare: Collection[int] = ()
        """The followers without which the last commit was made."""
        self._spare_until_ms = -1
        self.serving = False
        self.quorum = step.placement.quorum(state)
        self.followers: dict[int, Progress] = {}
        for peer in self.quorum.others(step.me):
            self._follow(peer, lease_starts.get(peer))
        self.lease_until_ms = 0
        """A majority (this node included) will vote for nobody else before this time."""
        self.renewed()
        self._left_joint_at = 0
        """The seq of this epoch's ``LeaveJoint``."""
        self._window: deque[tuple[int, Append, int]] = deque()
        """(last seq, batch, bytes) of what some follower may have to be sent again."""
        self._window_bytes = 0
        self.leases = b""
        """The last leader's consumer leases, for ``Gained``; later the present ones."""
        self.higher_epoch = 0
        """A replica voted for somebody in this epoch and can't follow any more."""
        self.transfer_to: int | None = None
        self.transfer_until_ms = 0
        self.target: tuple[int, ...] = ()
        """The replicas that the successor shall name; (): the present ones."""
        self.paused = False
        """Deliveries have ended, and the consumer leases were passed on after that."""

    # -- the lease -------------------------------------------------------------------------------

    def renewed(self) -> None:
        """A follower's `renewed_ms` has changed, or the quorum."""
        me, config = self._step.me, self._step.config
        until_ms = 1 << 62
        for group in self.quorum.groups:
            if needed := len(group) // 2 + (me not in group):
                renewed = sorted([self.followers[n].renewed_ms for n in group if n != me])
                until_ms = min(until_ms, renewed[-needed] + config.lease_ms - config.drift_ms)
        self.lease_until_ms = until_ms

    # -- followers -------------------------------------------------------------------------------

    def _follow(self, peer: int, lease_start_ms: int | None = None) -> None:
        now_ms = self._step.now_ms
        if lease_start_ms is None:
            lease_start_ms = now_ms - self._step.config.lease_ms
        self.followers[peer] = Progress(now_ms, lease_start_ms)

    def learn(self, peers: Collection[int]) -> None:
        """These learners, and no others."""
        voters = self.quorum.nodes
        for peer in tuple(self.followers):
            if peer not in voters and peer not in peers:
                del self.followers[peer]
        for peer in peers:
            if peer not in self.followers and peer != self._step.me:
                self._follow(peer)
                self.send_seal(peer)

    @property
    def in_place(self) -> bool:
        """Serving, and no older replicas are needed any more, whoever leads the partition next."""
        return self.serving and not self.quorum.before and self.committed >= self._left_joint_at

    def _leave_joint(self) -> None:
        """The seal that names new replicas is on both majorities: nobody can be elected without the
        new ones any more, so they decide alone."""
        self._left_joint_at = self.last + 1
        self._append((LeaveJoint(self._left_joint_at),), 16)
        self.quorum = Quorum(self.quorum.replicas)
        self.renewed()
        self.learn(())
        self._step.note("settled", self._state.partition, self.epoch, f"{self.quorum.replicas}")

    # -- records ---------------------------------------------------------------------------------

    def propose(self, drafts: tuple[Draft, ...]) -> int:
        """Appends the drafts as one atomic batch; returns the first seq. The caller checked that
        this leader serves.
        """
        entries: list[LogEntry] = []
        size = 0
        seq = self.last + 1
        for draft in drafts:
            if type(draft) is RunDraft:
                bodies = draft.bodies
                entries.append(put_entry(seq, draft.meta, bodies))
                size += len(draft.meta) + sum(map(len, bodies)) + 4 * len(bodies) + 32
                seq += len(bodies) - 1
            elif type(draft) is PutDraft:
                entries.append(Put(seq, draft.meta, draft.body))
                size += len(draft.meta) + len(draft.body) + 32
            elif type(draft) is AckDraft:
                entries.append(Ack(seq, draft.targets))
                size += 16 * len(draft.targets) + 16
            else:
                entries.append(Set(seq, draft.key, draft.value))
                size += len(draft.key) + len(draft.value) + 32
            seq += 1
        return self._append(tuple(entries), size)

    def _append(self, batch: tuple[LogEntry, ...], size: int) -> int:
        step, partition = self._step, self._state.partition
        first, seq = self.last + 1, last_seq(batch[-1])
        append = Append(partition, self.epoch, batch)
        step.persist(AppendRecord(partition, self.epoch, batch), self._state)
        step.later(OwnWrite(partition, self.epoch, seq))
        self.last = seq
        if self.followers:
            self._window.append((seq, append, size))
            self._window_bytes += size
            stored = seq
            for peer, follower in self.followers.items():
                if follower.match < stored:
                    stored = follower.match
                if follower.match >= 0 and follower.sent == first - 1:
                    if seq - follower.match > IN_FLIGHT_MAX:
                        continue
                    if follower.sent == follower.match:
                        follower.asked_ms = step.now_ms
                    follower.sent = seq
                    step.send(peer, append)
            self._trim(stored)
            if step.now_ms <= self._spare_until_ms:
                step.fx.spare = self._spare
        return first

    def _trim(self, stored: int) -> None:
        """Drops from the window what every follower has ``stored``, and the oldest beyond the
        bound."""
        window, limit = self._window, self._step.config.window_bytes
        while window and (window[0][0] <= stored or self._window_bytes > limit):
            self._window_bytes -= window.popleft()[2]

    def send_missing(self, peer: int) -> None:
        """Sends a follower what it was not sent yet; the seal again if the window no longer
        reaches."""
        follower = self.followers[peer]
        follower.asked_ms = self._step.now_ms
        if follower.match < 0:
            self.send_seal(peer)
            return
        if follower.sent >= self.last:
            return
        if not self._window or self._window[0][1].entries[0].seq > follower.sent + 1:
            self.send_seal(peer)
            return
        for last, append, _ in self._window:
            # Not by the first: an ack that overtook its put covers it, so that an acknowledged
            # prefix may end within a batch.
            if last > follower.sent:
                if last - follower.match > IN_FLIGHT_MAX:
                    return
                follower.sent = last
                self._step.send(peer, append)

    def send_seal(self, peer: int) -> None:
        """The whole state but the bodies. Records after it are sent when it is installed."""
        step, state = self._step, self._state
        follower = self.followers[peer]
        follower.asked_ms = step.now_ms
        follower.sent = self.last
        ring = step.placement.version(state)
        step.send(peer, Seal(state.partition, self.epoch, ring, state.summary()))

    def tick(self) -> None:
        """Sends again what stayed unanswered, to peers that are there."""
        step = self._step
        for peer, follower in self.followers.items():
            if (
                (follower.match < self.last or follower.match < 0)
                and step.now_ms - follower.asked_ms >= step.config.timeout_ms
                and step.heard(peer, step.config.patience_ms)
            ):
                self._resend(peer)

    def connected(self, peer: int) -> None:
        """What was in flight to it is lost."""
        if peer in self.followers and not self.up_to_date(peer):
            self._resend(peer)

    def _resend(self, peer: int) -> None:
        """What was sent and not acknowledged is taken for lost."""
        follower = self.followers[peer]
        follower.sent = max(follower.match, 0)
        self.send_missing(peer)

    def on_append_reply(self, peer: int, reply: AppendReply) -> None:
        """Claims beyond what was sent are ignored."""
        follower = self.followers.get(peer)
        if follower is None or reply.upto > self.last:
            return
        fresh = reply.upto > follower.match
        if fresh:
            follower.match = reply.upto
            follower.asked_ms = self._step.now_ms
            if reply.upto > follower.sent:
                follower.sent = reply.upto
            self._commit(reply.upto)
        if reply.gap and fresh:
            follower.sent = follower.match
        if follower.sent < self.last:
            self.send_missing(peer)

    def refused(self, peer: int, current_epoch: int) -> None:
        """A follower has a higher epoch, or lacks the seal of this one (its disk is lost)."""
        follower = self.followers.get(peer)
        if current_epoch > self.epoch:
            self.higher_epoch = max(self.higher_epoch, current_epoch)
        elif follower is not None and follower.match >= 0:
            follower.match = -1
            self.send_seal(peer)

    def own_stored(self, upto: int) -> None:
        if upto > self.own:
            self.own = upto
        self._commit(upto)

    def _commit(self, upto: int) -> None:
        """Commits what a majority has; begins to serve when a majority has the seal. `upto`: how
        far somebody has just come."""
        if self.serving and upto <= self.committed:
            return
        marks = {self._step.me: self.own}
        for peer, follower in self.followers.items():
            marks[peer] = follower.match
        reached = self.quorum.reached(marks)
        if reached < 0:
            return
        fx, partition = self._step.fx, self._state.partition
        if not self.serving:
            self.serving = True
            fx.gained.append(Gained(partition, self.epoch, self.leases))
            self._step.note("owner_elected", partition, self.epoch)
            if self.quorum.before:
                self._leave_joint()
        if reached > self.committed:
            self.committed = reached
            self._spare = [peer for peer in self.followers if marks[peer] < reached]
            self._spare_until_ms = self._step.now_ms + BUSY_MS
            fx.committed.append(Committed(partition, self.epoch, reached))

    @property
    def idle(self) -> bool:
        """Nothing is in flight."""
        return self.committed == self.last

    def up_to_date(self, peer: int) -> bool:
        follower = self.followers.get(peer)
        return follower is not None and follower.match == self.last
