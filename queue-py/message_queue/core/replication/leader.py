"""The leader role for one epoch: appending, replicating and committing records.

```
propose ─▶ assign seq ─▶ own log ──────────────────────────────┐
               └▶ Append to followers ─▶ AppendReply(upto) ────┤
                                                               ▼
                            committed = highest seq that a majority has stored
```

The leader starts serving once a majority has installed its seal. If the leader fails before that,
the next candidate simply takes over. Followers acknowledge prefixes of the epoch, so an
acknowledgment costs the same however many records it covers.

Under load, followers that the last commit did not need are called spare. The node may buffer
messages to them for up to 50 ms, so that they sync once for many batches.

Learners are followers that do not count toward a majority. They copy the partition before the next
seal names them as replicas, so the move itself takes no longer than an election.
"""

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass

from message_queue.core.messages import (
    Ack,
    Append,
    AppendRecord,
    AppendReply,
    DiskState,
    LeaveJoint,
    LogEntry,
    Seal,
    Set,
    last_seq,
    put_entry,
)
from message_queue.core.replication.disks import find_substitutes
from message_queue.core.replication.state import PartitionState
from message_queue.core.replication.step import (
    AckDraft,
    Committed,
    Draft,
    LeadershipAcquired,
    OwnWrite,
    Quorum,
    RunDraft,
    Step,
)
from message_queue.vendor.nodekit.invariants import InvariantViolation

MAX_UNACKED_RECORDS = 16_384
"""The limit on records sent to a follower and not yet acknowledged.

A follower that reaches it must catch up before it receives more.
"""
RELIEVED_SEAL_INTERVAL_MS = 2_000
"""How often a relieved follower with a full disk receives the seal, to learn what it can delete."""
BUSY_INTERVAL_MS = 8
"""The leader counts as busy if a batch follows a commit within this time.

It must exceed the time that the leader needs to send the responses of a large batch.
"""


@dataclass(slots=True, eq=False)
class Progress:
    """The leader's view of one follower's replication progress."""

    last_request_ms: int
    """When the resend timer was last restarted."""
    renewed_ms: int
    """The start of the follower's lease: when the last request that it confirmed was sent."""
    match: int = -1
    """Records 1 to `match` are durable on the follower.

    0 means only the seal, and -1 means that the seal is not confirmed. It never exceeds
    `Leadership.last`. It only grows, except that it returns to -1 if the follower reports that
    it has lost the seal.
    """
    sent: int = 0
    """The last sequence number that was sent to the follower, or covered by a seal sent to it.

    It is at least `match`, and falls back to `match` to resend after a timeout or a gap. A new
    batch is sent immediately only if it directly follows `sent`.
    """


class Leadership:
    """The state of a partition's leader during one epoch."""

    def __init__(
        self, step: Step, state: PartitionState, epoch: int, lease_starts: dict[int, int]
    ) -> None:
        """Start leading. `lease_starts` maps each voter to the time when its first lease began."""
        self._step = step
        self._state = state
        self.epoch = epoch
        """The epoch that this node leads. It equals the stored `sealed` and `current_epoch`."""
        self.last = 0
        """The sequence number of the last appended record, or 0 if there is none. It only grows."""
        self.own_match = -1
        """Records 1 to `own_match` are durable locally. It never exceeds `last`.

        0 means only the seal, and -1 means that the seal is not yet durable.
        """
        self._highest_match = -1
        """The highest `match` that any follower has reported, or -1 if none has replied."""
        self.committed = 0
        """Records 1 to `committed` are durable on a majority, and only they are visible to clients.

        It only grows and never exceeds `last`. It can exceed `own_match`, because the followers may
        form a majority without the leader.
        """
        self.serving = False
        """Whether a majority has the seal, so that the leader may accept requests. It stays true.
        """
        self.quorum = step.placement.quorum(state)
        """The nodes that count for commits and leases. It changes only to leave a joint quorum."""
        self.followers: dict[int, Progress] = {}
        """The progress of every other node in `quorum`, and of the learners, by position."""
        for peer in self.quorum.others(step.me):
            self._add_follower(peer, lease_starts.get(peer))
        self.relieved: frozenset[int] = frozenset()
        """The followers that receive no records, because they are impaired and dispensable."""
        self.lease_until_ms = 0
        """A majority, including this node, will not vote for another node before this time."""
        self.update_lease()
        self._leave_joint_seq = 0
        """The sequence number of this epoch's `LeaveJoint` entry, or 0 if there is none."""
        self._window: deque[tuple[int, Append, int]] = deque()
        """The resend window: (last seq, message, bytes) for each batch that a follower may lack.

        It has no gaps, and ends at `last` unless it is empty. A follower that needs an earlier
        record receives the seal instead.
        """
        self._window_bytes = 0
        """The total size of the batches in `_window`. It is at most `config.window_bytes`."""
        self.consumer_leases = b""
        """The encoded consumer leases: first the previous leader's, later this leader's own."""
        self.higher_epoch = 0
        """The epoch of a follower that has voted in a later election and rejects this leader, or 0.
        """
        self.transfer_to: int | None = None
        """The successor during a leadership transfer, and otherwise None.

        The leader does not serve while it is set. It can be this node itself, which then starts a
        higher epoch.
        """
        self.transfer_until_ms = 0
        """When the transfer stops waiting for the successor. It applies only with `transfer_to`."""
        self.target: tuple[int, ...] = ()
        """The replica set for the successor's seal. If empty, the replica set does not change."""
        self.paused = False
        """Whether delivery has stopped for a transfer and `consumer_leases` is final."""

    # The lease

    def update_lease(self) -> None:
        """Recompute `lease_until_ms` after a renewal or a change of quorum."""
        me, config = self._step.me, self._step.config
        until_ms = 1 << 62  # A leader without followers holds its lease forever.
        for group in self.quorum.groups:
            # The number of followers that form a majority, counting this node if it is a member.
            if needed := len(group) // 2 + (me not in group):
                renewal_times = sorted(
                    [self.followers[node].renewed_ms for node in group if node != me]
                )
                until_ms = min(until_ms, renewal_times[-needed] + config.lease_ms - config.drift_ms)
        self.lease_until_ms = until_ms

    # Followers

    def _add_follower(self, peer: int, lease_start_ms: int | None = None) -> None:
        now_ms = self._step.now_ms
        if lease_start_ms is None:
            lease_start_ms = now_ms - self._step.config.lease_ms
        self.followers[peer] = Progress(now_ms, lease_start_ms)

    def set_learners(self, peers: Collection[int]) -> None:
        """Make `peers` the only learners, and send the seal to those that are new."""
        voters = self.quorum.nodes
        for peer in tuple(self.followers):
            if peer not in voters and peer not in peers:
                del self.followers[peer]
        for peer in peers:
            if peer not in self.followers and peer != self._step.me:
                self._add_follower(peer)
                self.send_seal(peer)

    def find_substitutes(self, node: int) -> list[int]:
        """Return the replicas that have the seal and make an impaired node dispensable."""
        unsealed = [peer for peer, follower in self.followers.items() if follower.match < 0]
        return find_substitutes(self._step, self.quorum, node, unsealed)

    def update_relieved(self) -> None:
        """Recompute `relieved`, and resend immediately to the followers that are needed again."""
        previous = self.relieved
        self.relieved = frozenset(filter(self.find_substitutes, self.followers))
        for peer in sorted(previous - self.relieved):
            if peer in self.followers and not self.is_up_to_date(peer):
                self._resend(peer)

    @property
    def in_place(self) -> bool:
        """Whether the leader is serving and no move is unfinished.

        A move is finished when its `LeaveJoint` entry has committed.
        """
        return (
            self.serving
            and not self.quorum.old_replicas
            and self.committed >= self._leave_joint_seq
        )

    def _leave_joint(self) -> None:
        """End the joint quorum once both majorities have the seal.

        No candidate can win without the new replicas from then on, so they can decide alone.
        """
        self._leave_joint_seq = self.last + 1
        self._append((LeaveJoint(self._leave_joint_seq),), 16)  # About 16 bytes when encoded.
        self.quorum = Quorum(self.quorum.replicas)
        self.update_lease()
        self.set_learners(())
        self._step.emit("settled", self._state.partition, self.epoch, f"{self.quorum.replicas}")

    # Records

    def propose(self, drafts: tuple[Draft, ...]) -> int:
        """Append the drafts as one atomic batch and return the first sequence number.

        The caller must have checked that this leader is serving.
        """
        entries: list[LogEntry] = []
        size = 0  # An estimate of the encoded size, which limits the resend window.
        seq = self.last + 1
        for draft in drafts:
            if type(draft) is RunDraft:
                bodies = draft.bodies
                entries.append(put_entry(seq, draft.meta, bodies))
                size += len(draft.meta) + sum(map(len, bodies)) + 4 * len(bodies) + 32
                seq += len(bodies) - 1
            elif type(draft) is AckDraft:
                entries.append(Ack(seq, draft.targets))
                size += 16 * len(draft.targets) + 16
            else:
                entries.append(Set(seq, draft.key, draft.value))
                size += len(draft.key) + len(draft.value) + 32
            seq += 1
        return self._append(tuple(entries), size)

    def _append(self, batch: tuple[LogEntry, ...], size: int) -> int:
        """Persist a batch, send it to followers that are not behind, and return its first seq."""
        step, state = self._step, self._state
        partition = state.partition
        if not self.epoch == state.sealed == state.current_epoch:
            raise InvariantViolation(
                "a leader appends only in its current, sealed epoch, but the leader of epoch "
                f"{self.epoch} of partition {partition} has epoch {state.current_epoch} with seal "
                f"{state.sealed}"
            )
        if self.committed > self.last:
            raise self._unappended_commit(self.committed)
        first, seq = self.last + 1, last_seq(batch[-1])
        append = Append(partition, self.epoch, batch)
        step.persist(AppendRecord(partition, self.epoch, batch), state)
        step.defer(OwnWrite(partition, self.epoch, seq))
        self.last = seq
        if self.followers:
            self._window.append((seq, append, size))
            self._window_bytes += size
            min_match = seq
            for peer, follower in self.followers.items():
                if follower.match < min_match:
                    min_match = follower.match
                if follower.match >= 0 and follower.sent == first - 1:
                    if seq - follower.match > MAX_UNACKED_RECORDS or peer in self.relieved:
                        continue
                    if follower.sent == follower.match:
                        follower.last_request_ms = step.now_ms
                    follower.sent = seq
                    step.effects.send.append((peer, append))
            self._trim_window(min_match)
        return first

    def _trim_window(self, min_match: int) -> None:
        """Drop the batches up to `min_match`, and those that exceed the size limit."""
        window, limit = self._window, self._step.config.window_bytes
        while window and (window[0][0] <= min_match or self._window_bytes > limit):
            self._window_bytes -= window.popleft()[2]

    def send_missing(self, peer: int) -> None:
        """Send a follower the records that it lacks, or the seal if they have left the window."""
        if peer in self.relieved:
            return
        follower = self.followers[peer]
        follower.last_request_ms = self._step.now_ms
        if follower.match < 0:
            self.send_seal(peer)
            return
        if follower.sent >= self.last:
            return
        if not self._window or self._window[0][1].entries[0].seq > follower.sent + 1:
            self.send_seal(peer)
            return
        for last, append, _ in self._window:
            # Compare the batch's last seq, not its first. An ack that overtook its put covers the
            # put, so the acknowledged prefix may end in the middle of a batch.
            if last > follower.sent:
                if last - follower.match > MAX_UNACKED_RECORDS:
                    return
                follower.sent = last
                self._step.send(peer, append)

    def send_seal(self, peer: int) -> None:
        """Send a follower the whole state without bodies.

        The leader sends later records after the follower has installed the seal.
        """
        step, state = self._step, self._state
        follower = self.followers[peer]
        follower.last_request_ms = step.now_ms
        follower.sent = self.last
        ring = step.placement.version(state)
        step.send(peer, Seal(state.partition, self.epoch, ring, state.summary()))

    def tick(self) -> None:
        """Resend unacknowledged records to reachable followers after a timeout.

        The window keeps nothing for an absent follower, which later receives the seal. Replaying
        the windows of all partitions together would block it for seconds.
        """
        step = self._step
        if self._window:
            matches = [
                follower.match
                for peer, follower in self.followers.items()
                if step.seen_within(peer, step.config.election_timeout_ms)
            ]
            self._trim_window(min([self.committed, *matches]))
        for peer, follower in self.followers.items():
            if (
                (follower.match < self.last or follower.match < 0)
                and step.now_ms - follower.last_request_ms >= step.config.timeout_ms
                and step.seen_within(peer, step.config.election_timeout_ms)
            ):
                if peer not in self.relieved:
                    self._resend(peer)
                elif (
                    step.disk_of(peer) >= DiskState.FULL
                    and step.now_ms - follower.last_request_ms >= RELIEVED_SEAL_INTERVAL_MS
                ):
                    self.send_seal(peer)

    def on_peer_connected(self, peer: int) -> None:
        """Resend whatever may have been lost with the previous connection to a peer."""
        if peer in self.followers and not self.is_up_to_date(peer):
            self._resend(peer)

    def _resend(self, peer: int) -> None:
        """Treat all unacknowledged records as lost and send them again."""
        follower = self.followers[peer]
        follower.sent = max(follower.match, 0)
        self.send_missing(peer)

    def on_append_reply(self, peer: int, reply: AppendReply) -> None:
        """Update a follower's progress, commit what that allows, and send what it still lacks.

        Ignore replies from nodes that are not followers, and replies that claim records that were
        never appended. Replies can arrive late or twice. Only one that advances `match` restarts
        the resend timer, and only then does `reply.gap` make `sent` fall back to `match`.
        """
        follower = self.followers.get(peer)
        if follower is None or reply.upto > self.last:
            return
        advanced = reply.upto > follower.match
        if advanced:
            follower.match = reply.upto
            self._highest_match = max(self._highest_match, reply.upto)
            follower.last_request_ms = self._step.now_ms
            follower.sent = max(follower.sent, reply.upto)
            if reply.upto > self.committed or not self.serving:
                self._commit()
        if reply.gap and advanced:
            follower.sent = follower.match
        if follower.sent < self.last:
            self.send_missing(peer)

    def on_refusal(self, peer: int, current_epoch: int) -> None:
        """Handle a follower that has a higher epoch or has lost this epoch's seal."""
        follower = self.followers.get(peer)
        if current_epoch > self.epoch:
            self.higher_epoch = max(self.higher_epoch, current_epoch)
        elif follower is not None and follower.match >= 0:
            follower.match = -1
            self.send_missing(peer)

    def on_own_write(self, upto: int) -> None:
        """Record that the local log is durable up to `upto`, and commit what that allows."""
        if upto > self.own_match:
            self.own_match = upto
        # The local write usually finishes first, and then commits nothing if there are followers.
        may_commit = self._highest_match > self.committed or len(self.quorum.replicas) == 1
        if not self.serving or (may_commit and upto > self.committed):
            self._commit()

    def _commit(self) -> None:
        """Advance `committed` now that this node or a follower has stored more records.

        The leader starts serving when a majority has the seal.
        """
        stored_seqs = {self._step.me: self.own_match}
        for peer, follower in self.followers.items():
            stored_seqs[peer] = follower.match
        majority_seq = self.quorum.majority_seq(stored_seqs)
        if majority_seq > self.last:
            raise self._unappended_commit(majority_seq)
        if majority_seq < 0:
            return
        effects, partition = self._step.effects, self._state.partition
        if not self.serving:
            self.serving = True
            effects.acquired.append(LeadershipAcquired(partition, self.epoch, self.consumer_leases))
            self._step.emit("owner_elected", partition, self.epoch)
            if self.quorum.old_replicas:
                self._leave_joint()
        if majority_seq > self.committed:
            self.committed = majority_seq
            if not effects.committed:  # The other partitions of a wave would give the same result.
                step = self._step
                step.spare = tuple(
                    [peer for peer in self.followers if stored_seqs[peer] < majority_seq]
                )
                step.spare_until_ms = step.now_ms + BUSY_INTERVAL_MS
            effects.committed.append(Committed(partition, self.epoch, majority_seq))

    def _unappended_commit(self, seq: int) -> InvariantViolation:
        return InvariantViolation(
            f"committed records have been appended, but partition {self._state.partition} commits "
            f"record {seq} of {self.last} in epoch {self.epoch}"
        )

    def can_commit_without(self, peers: tuple[int, ...]) -> bool:
        """Return whether the replicas other than `peers` form a majority."""
        replicas = self.quorum.replicas
        if self.quorum.old_replicas:
            return False
        is_minority = 2 * len(peers) < len(replicas)  # This shortcut usually applies.
        return is_minority or not self.quorum.is_blocked_by(peers)

    @property
    def idle(self) -> bool:
        """Whether every appended record is committed."""
        return self.committed == self.last

    def is_up_to_date(self, peer: int) -> bool:
        """Return whether a follower has stored every appended record."""
        follower = self.followers.get(peer)
        return follower is not None and follower.match == self.last
