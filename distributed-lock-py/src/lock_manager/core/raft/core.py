"""The public interface of the Raft core. The package docstring explains how to drive it."""

from collections.abc import Callable, Sequence
from typing import assert_never

from lock_manager.core.raft import (
    bootstrap,
    confchange,
    election,
    follower,
    quorum,
    read_index,
    repair,
    replication,
    roles,
    snapshot_receiver,
    snapshots,
    transfer,
)
from lock_manager.core.raft.effects import Accepted, Effects, InvalidMessage, Rejected, Role
from lock_manager.core.raft.messages import (
    AppendEntries,
    AppendReply,
    BootstrapOffer,
    BootstrapStatus,
    Configuration,
    HardState,
    InstallSnapshot,
    LogEntry,
    Member,
    Message,
    RequestVote,
    Snapshot,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
)
from lock_manager.core.raft.roles import RoleEvent
from lock_manager.core.raft.safety import SafetyCheck
from lock_manager.core.raft.settings import RaftConfig, RestoredState
from lock_manager.core.raft.state import DiskState, LeaderState, RaftState
from lock_manager.core.raft.tracker import PeerProgress, PeerState


class RaftCore:
    """The Raft state machine of one node.

    This class is not thread-safe. All calls must come from one event loop.
    """

    def __init__(
        self,
        config: RaftConfig,
        restored: RestoredState,
        randrange: Callable[[int], int],
        now_ms: int,
    ) -> None:
        self.state = RaftState(config, restored, randrange, now_ms)
        self.has_effects = self.state.snapshot_to_restore is not None
        self._safety = SafetyCheck(self.state)

    # Inputs

    def step(self, message: Message, now_ms: int) -> None:
        """Handle a message from a peer. An invalid message is ignored and never raises."""
        state = self.state
        self._advance_clock(now_ms)
        if message.to != state.me or message.sender == state.me:
            state.notifications.append(
                InvalidMessage(message.sender, f"sent a message addressed to node {message.to}")
            )
            return
        match message:
            case AppendEntries() | AppendReply() if message.term <= state.term:
                pass  # The usual case comes first.
            case RequestVote():
                election.on_request_vote(state, message)
                self._finish_bootstrap_if_done()
                return
            case BootstrapStatus():
                bootstrap.on_status(state, message)
                return
            case BootstrapOffer():
                bootstrap.on_offer(state, message)
                return
            case VoteReply(pre_vote=True, granted=True):
                pass  # A granted pre-vote carries the proposed term, which must not be adopted.
            case _:
                if message.term > state.term:
                    roles.adopt_term(state, message.term, message.sender)
        match message:
            case AppendEntries():
                follower.on_append(state, message)
            case AppendReply():
                replication.on_append_reply(state, message)
            case VoteReply():
                election.on_vote_reply(state, message)
            case InstallSnapshot():
                snapshot_receiver.on_install_snapshot(state, message)
            case SnapshotReply():
                snapshots.on_snapshot_reply(state, message)
            case TimeoutNow():
                election.on_timeout_now(state, message)
            case _:
                assert_never(message)
        self._finish_bootstrap_if_done()

    def _finish_bootstrap_if_done(self) -> None:
        """End bootstrapping once a leader or a higher term shows that the cluster exists."""
        state = self.state
        if state.bootstrap_state is not None and (
            state.leader_id is not None or state.term > state.bootstrap_state.term
        ):
            state.bootstrap_state = None

    def tick(self, now_ms: int, *, may_campaign: bool = True) -> None:
        """Handle expired timers: elections, heartbeats, CheckQuorum and transfer timeouts.

        Without `may_campaign`, an election that is due is postponed by one heartbeat interval.
        """
        state = self.state
        self._advance_clock(now_ms)
        leader_state = state.leader_state
        if state.bootstrap_state is not None:
            if state.now_ms >= state.bootstrap_state.deadline:
                bootstrap.tick(state, state.bootstrap_state)
            return
        if leader_state is None:
            if state.now_ms >= state.campaign_deadline:
                if may_campaign:
                    election.campaign(state)
                else:
                    state.election_deadline = state.now_ms + state.config.heartbeat_ms
            return
        if state.config.check_quorum and self._has_lost_quorum(leader_state):
            roles.step_down(state, RoleEvent.LOSE_QUORUM, "lost contact with the majority")
            return
        if (
            leader_state.transfer_target is not None
            and state.now_ms >= leader_state.transfer_deadline
        ):
            transfer.abort(state, leader_state)
        if state.now_ms >= leader_state.heartbeat_deadline:
            replication.heartbeat(state, leader_state)

    def _has_lost_quorum(self, leader_state: LeaderState) -> bool:
        """Return whether the leader must step down because it cannot reach a majority.

        This is the CheckQuorum rule (§6.2 of Ongaro's thesis). A silent follower may wait for up to
        two election timeouts before it campaigns. Stepping down sooner would only disrupt a busy
        cluster, so a silent peer counts as reachable for two timeouts. A peer whose connection is
        broken counts as reachable for one timeout.

        Safety does not depend on these times, because reads and writes need a majority anyway.
        """
        state = self.state
        timeout_ms = state.config.election_timeout_ms
        majority_contact_ms = quorum.majority_value(
            state.now_ms
            if voter == state.me
            else leader_state.peers[voter].last_contact_ms
            + (0 if leader_state.peers[voter].disconnected else timeout_ms)
            for voter in state.members.voters
        )
        return state.now_ms - majority_contact_ms >= timeout_ms

    def campaign(self, now_ms: int) -> None:
        """Fire the election timer now. This has no effect on a leader or a non-voter."""
        self._advance_clock(now_ms)
        election.campaign(self.state)

    def propose(self, payloads: Sequence[bytes]) -> Accepted | Rejected:
        """Append one command for each payload, if this node is the leader.

        `payloads` must not be empty.
        """
        self.has_effects = True
        return replication.propose(self.state, payloads)

    def read_index(self, read_id: int) -> None:
        """Start a linearizable read.

        A later drain reports the result in `reads_ready` or `reads_rejected`.
        """
        self.has_effects = True
        read_index.enqueue(self.state, read_id)

    def persisted(self, seq: int, now_ms: int) -> None:
        """Record that all writes up to `seq` are synced.

        This releases the votes and acknowledgments that were waiting for those writes. A leader now
        counts its own copy of the entries toward the majority.
        """
        state = self.state
        was_idle_leader = state.leader_state is not None and not self.has_effects
        self._advance_clock(now_ms)
        state.log.mark_durable(seq)
        while state.deferred and state.deferred[0][0] <= seq:
            message = state.deferred.popleft()[1]
            if message.term != state.term:
                continue  # Drop a message from an earlier term.
            if isinstance(message, VoteReply) and message.to == state.me:
                election.on_vote_reply(state, message)
            else:
                state.messages.append(message)
        if state.leader_state is not None:
            replication.advance_commit(state)
            if was_idle_leader:  # Its write usually completes before any follower has replied.
                self.has_effects = state.delivered_index < state.commit_index or bool(
                    state.messages
                )
        elif state.bootstrap_state is not None:
            bootstrap.tick(state, state.bootstrap_state)
        else:
            follower.acknowledge(state, force=False)

    def peer_disconnected(self, peer: int, now_ms: int) -> None:
        """Handle a broken connection to or from a peer.

        A leader assumes that its in-flight messages to the peer were lost. A follower that loses
        the connection to its leader assumes that the leader has died, and schedules an early
        election.

        A killed process resets its connections, so only a leader that hangs costs a full election
        timeout. Followers campaign in order of node ID to avoid split votes. With slow event loops,
        that order roughly halves the longest times without a leader.
        """
        state = self.state
        self._advance_clock(now_ms)
        if state.leader_state is not None:
            progress = state.leader_state.peers.get(peer)
            if progress is not None:
                progress.disconnected = True
            if progress is not None and progress.state is PeerState.REPLICATE:
                progress.start_probing(progress.match_index + 1)
                progress.probe_sent = True  # Delay the probe until the next heartbeat.
        elif peer == state.leader_id:
            roles.suspect_leader(state)

    def transfer(self, target: int, now_ms: int) -> Rejected | None:
        """Start transferring leadership to `target`.

        The target has one election timeout to catch up. Proposals are rejected in the meantime.

        Returns:
            `None` if the transfer has started, or else the rejection.
        """
        self._advance_clock(now_ms)
        rejection = transfer.start(self.state, target)
        if rejection is None:
            replication.probe_if_behind(self.state, target)
        return rejection

    def add(self, member: Member) -> Accepted | Rejected:
        """Add a learner. If `member.voter` is set, it is promoted once it has caught up."""
        self.has_effects = True
        return confchange.add(self.state, member)

    def update(self, member: Member) -> Accepted | Rejected:
        """Change a member's name, store ID and addresses."""
        self.has_effects = True
        return confchange.update(self.state, member)

    def remove(self, node_id: int) -> Accepted | Rejected:
        """Remove a member from the configuration."""
        self.has_effects = True
        return confchange.remove(self.state, node_id)

    def replace_store(self, node_id: int, store_id: str) -> Accepted | Rejected:
        """Take the next step toward giving a member that has lost its data the store `store_id`."""
        self.has_effects = True
        return repair.replace_store(self.state, node_id, store_id)

    def report_disk(self, *, current_ms: int, recent_ms: int, is_full: bool) -> None:
        """Record the state of this node's disk. This may change `next_deadline_ms`."""
        self.state.disk = DiskState(current_ms, recent_ms, is_full)

    def force_remove(self, lost: frozenset[int], now_ms: int) -> Rejected | None:
        """Drop voters that an operator has declared permanently lost, and start an election.

        Returns:
            `None` if the election has started, or else the rejection.
        """
        self._advance_clock(now_ms)
        rejection = confchange.force_remove(self.state, lost)
        if rejection is None:
            election.campaign(self.state)
        return rejection

    def advance_stamp(self, stamp_ms: int) -> None:
        """Set the cluster time that the leader's next messages carry. It never decreases."""
        self.state.update_stamp(max(self.state.stamp_ms, stamp_ms))

    def snapshot_taken(self, index: int, data: bytes, keep_entries: int = 0) -> None:
        """Store a snapshot and compact the log, unless a later snapshot already exists.

        Args:
            index: The last entry that the snapshot includes. It must have been applied.
            data: The encoded state machine.
            keep_entries: How many entries up to `index` to keep for slow followers.
        """
        state = self.state
        if index <= state.log.snapshot.index or index > state.delivered_index:
            return
        term = state.log.term_at(index)
        if term is None:
            raise IndexError(f"applied entry {index} is missing from the log")
        snapshot = Snapshot(index, term, state.members.as_of(index), data)
        state.log.compact(snapshot, keep_entries)
        state.members.compact(state.log.base_index)
        self.has_effects = True

    # Outputs

    def drain(self) -> Effects:
        """Return the effects of all inputs since the last drain.

        Raises:
            InvariantViolation: A safety rule is broken. The caller must stop the node.
        """
        state = self.state
        if state.leader_state is not None:
            replication.flush(state, state.leader_state)
        persist = state.log.take_write(state.take_hard_state())
        self._safety.check(state, persist)
        committed = []
        if state.delivered_index < state.commit_index:
            last_index = min(
                state.commit_index, state.delivered_index + state.config.max_apply_entries
            )
            committed = state.log.slice(state.delivered_index + 1, last_index)
            state.delivered_index = last_index
        effects = Effects(
            messages=state.messages,
            persist=persist,
            restore=state.snapshot_to_restore,
            committed=committed,
            reads_ready=state.reads_ready,
            reads_rejected=state.reads_rejected,
            notifications=state.notifications,
        )
        state.messages = []
        state.snapshot_to_restore = None
        state.reads_ready = []
        state.reads_rejected = []
        state.notifications = []
        self.has_effects = state.delivered_index < state.commit_index
        return effects

    def _advance_clock(self, now_ms: int) -> None:
        """Advance the core's clock.

        A gap of a whole election timeout means that this process was paused. The peers' silence
        during the pause is no sign of failure, so a leader does not count it against them.
        """
        state = self.state
        self.has_effects = True
        elapsed_ms = now_ms - state.now_ms
        if elapsed_ms <= 0:
            return
        if elapsed_ms >= state.config.election_timeout_ms and state.leader_state is not None:
            for progress in state.leader_state.peers.values():
                progress.last_contact_ms += elapsed_ms
        state.now_ms = now_ms

    # Queries

    @property
    def next_deadline_ms(self) -> int:
        """The time at which `tick` must next be called, on the same clock as `now_ms`."""
        state = self.state
        if state.bootstrap_state is not None:
            return state.bootstrap_state.deadline
        leader_state = state.leader_state
        if leader_state is None:
            return state.campaign_deadline
        if leader_state.transfer_target is not None:
            return min(leader_state.heartbeat_deadline, leader_state.transfer_deadline)
        if leader_state.pacing_deadline is not None:
            return min(leader_state.heartbeat_deadline, leader_state.pacing_deadline)
        return leader_state.heartbeat_deadline

    @property
    def role(self) -> Role:
        """This node's current role."""
        return self.state.role

    @property
    def is_leader(self) -> bool:
        """Whether this node is the leader."""
        return self.state.leader_state is not None

    @property
    def term(self) -> int:
        """The current term."""
        return self.state.term

    @property
    def leader_id(self) -> int | None:
        """The ID of the current leader, if it is known."""
        return self.state.leader_id

    @property
    def commit_index(self) -> int:
        """The index of the last entry known to be committed."""
        return self.state.commit_index

    @property
    def last_index(self) -> int:
        """The index of the last entry in the log."""
        return self.state.log.last_index

    @property
    def last_entry(self) -> tuple[int, int]:
        """The term and the index of the last entry. A higher value is more up to date (§5.4.1)."""
        return self.entry_term(self.last_index) or 0, self.last_index

    @property
    def configuration(self) -> Configuration:
        """The configuration in effect, which may not be committed yet."""
        return self.state.members.configuration

    @property
    def is_bootstrapping(self) -> bool:
        """Whether this node is still waiting for the cluster to be bootstrapped."""
        return self.state.bootstrap_state is not None

    @property
    def is_transferring(self) -> bool:
        """Whether this node is transferring its leadership."""
        return (
            self.state.leader_state is not None
            and self.state.leader_state.transfer_target is not None
        )

    def image(self) -> RestoredState:
        """Return what the store will contain once all writes so far are durable.

        The caller must have drained the core.
        """
        state = self.state
        return RestoredState(
            hard_state=HardState(state.term, state.voted_for),
            snapshot=state.log.snapshot,
            entries=tuple(state.log.entries),
        )

    def entry_term(self, index: int) -> int | None:
        """Return the term of an entry, or `None` if it is compacted or not in the log."""
        return self.state.log.term_at(index)

    def undelivered_entries(self) -> list[LogEntry]:
        """Return the entries after `delivered_index`, which may never be committed."""
        return self.state.log.slice(self.state.delivered_index + 1, self.state.log.last_index)

    def has_removed(self, store_id: str) -> bool:
        """Return whether the log ends with this node removed, after it had the given store."""
        return self.state.members.has_removed(self.state.me, store_id)

    def progress(self) -> list[PeerProgress]:
        """Return the replication progress of each peer.

        The list is empty unless this node is the leader.
        """
        leader_state = self.state.leader_state
        if leader_state is None:
            return []
        return [
            PeerProgress(
                node_id=peer,
                voter=peer in self.state.members.voters,
                state=progress.state,
                match_index=progress.match_index,
                next_index=progress.next_index,
                silent_ms=max(0, self.state.now_ms - progress.last_contact_ms),
                disk_ms=progress.disk_ms,
                is_disk_full=progress.is_disk_full,
                is_rolled_back=progress.is_rolled_back,
            )
            for peer, progress in leader_state.peers.items()
        ]
