"""The public interface of the Raft core. The package docstring explains how to drive it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import assert_never

from lock_manager.core.raft import (
    bootstrap,
    confchange,
    election,
    follower,
    quorum,
    read_index,
    replication,
    roles,
    snapshot_receiver,
    snapshots,
    transfer,
)
from lock_manager.core.raft.effects import Accepted, Effects, Refused, Role, Suspicious
from lock_manager.core.raft.messages import (
    AppendEntries,
    AppendReply,
    Configuration,
    Founder,
    Founding,
    InstallSnapshot,
    Member,
    Message,
    RequestVote,
    Snapshot,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
)
from lock_manager.core.raft.roles import Event
from lock_manager.core.raft.settings import RaftConfig, Restored
from lock_manager.core.raft.state import Leading, State
from lock_manager.core.raft.tracker import PeerProgress, PeerState


class RaftCore:
    """The Raft state machine of one node.

    This class is not thread-safe. All calls must come from one event loop.
    """

    def __init__(
        self, config: RaftConfig, restored: Restored, chance: Callable[[int], int], now_ms: int
    ) -> None:
        self.state = State(config, restored, chance, now_ms)
        self.has_effects = self.state.restore is not None

    # Inputs

    def step(self, message: Message, now_ms: int) -> None:
        """Handle a message from a peer. An invalid message is ignored and never raises."""
        state = self.state
        self._advance(now_ms)
        if message.to != state.me or message.sender == state.me:
            state.notes.append(
                Suspicious(message.sender, f"sent a message addressed to node {message.to}")
            )
            return
        match message:
            case RequestVote():
                election.on_request_vote(state, message)
                self._see_founded()
                return
            case Founder():
                bootstrap.on_founder(state, message)
                return
            case Founding():
                bootstrap.on_founding(state, message)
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
        self._see_founded()

    def _see_founded(self) -> None:
        """End bootstrapping once a leader or a higher term shows that the cluster exists."""
        state = self.state
        if state.founders is not None and (
            state.leader_id is not None or state.term > state.founders.term
        ):
            state.founders = None

    def tick(self, now_ms: int) -> None:
        """Handle expired timers: elections, heartbeats, CheckQuorum and transfer timeouts."""
        state = self.state
        self._advance(now_ms)
        leading = state.leading
        if state.founders is not None:
            if state.now_ms >= state.founders.deadline:
                bootstrap.tick(state, state.founders)
            return
        if leading is None:
            if state.now_ms >= state.election_deadline:
                election.campaign(state)
            return
        if state.config.check_quorum and self._lost_its_majority(leading):
            roles.abdicate(state, Event.LOSE_QUORUM, "lost contact with the majority")
            return
        if leading.transfer_target is not None and state.now_ms >= leading.transfer_deadline:
            transfer.end(state, leading)
        if state.now_ms >= leading.heartbeat_deadline:
            replication.heartbeat(state, leading)

    def _lost_its_majority(self, leading: Leading) -> bool:
        """Return whether the leader must step down under CheckQuorum (thesis §6.2).

        A silent follower may wait for up to two election timeouts before it campaigns. Stepping
        down sooner would only disrupt a busy cluster, so silent peers get two timeouts. Peers whose
        connection is broken get one.
        """
        state = self.state
        timeout = state.config.election_timeout_ms
        since_ms = quorum.agreed(
            state.now_ms
            if voter == state.me
            else leading.peers[voter].heard_ms + (0 if leading.peers[voter].broken else timeout)
            for voter in state.members.voters
        )
        return state.now_ms - since_ms >= timeout

    def campaign(self, now_ms: int) -> None:
        """Fire the election timer now. This has no effect on a leader or a non-voter."""
        self._advance(now_ms)
        election.campaign(self.state)

    def propose(self, payloads: Sequence[bytes]) -> Accepted | Refused:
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
        read_index.ask(self.state, read_id)

    def persisted(self, seq: int, now_ms: int) -> None:
        """Record that all writes up to `seq` are synced.

        This releases the votes and acknowledgments that were waiting for those writes. A leader now
        counts its own copy of the entries toward the majority.
        """
        state = self.state
        self._advance(now_ms)
        state.log.written(seq)
        while state.deferred and state.deferred[0][0] <= seq:
            message = state.deferred.popleft()[1]
            if message.term != state.term:
                continue  # The message belongs to an earlier term.
            if isinstance(message, VoteReply) and message.to == state.me:
                election.on_vote_reply(state, message)
            else:
                state.messages.append(message)
        if state.leading is not None:
            replication.advance_commit(state)
        elif state.founders is not None:
            bootstrap.tick(state, state.founders)
        else:
            follower.acknowledge(state, force=False)

    def peer_disconnected(self, peer: int, now_ms: int) -> None:
        """Handle a broken connection to or from a peer.

        A leader assumes that its in-flight messages to the peer were lost. A follower that loses
        the connection to its leader assumes that the leader has died, and schedules an early
        election.
        """
        state = self.state
        self._advance(now_ms)
        if state.leading is not None:
            progress = state.leading.peers.get(peer)
            if progress is not None:
                progress.broken = True
            if progress is not None and progress.state is PeerState.REPLICATE:
                progress.probe(progress.match_index + 1)
                progress.probe_sent = True  # Delay the probe until the next heartbeat.
        elif peer == state.leader_id:
            roles.lose_sight_of_leader(state)

    def transfer(self, target: int, now_ms: int) -> Refused | None:
        """Start transferring leadership to `target`.

        The target has one election timeout to catch up. Proposals are rejected in the meantime.

        Returns:
            `None` if the transfer has started, or else the rejection.
        """
        self._advance(now_ms)
        refused = transfer.start(self.state, target)
        if refused is None:
            replication.ask_after(self.state, target)
        return refused

    def add(self, member: Member) -> Accepted | Refused:
        """Add a learner. If `member.voter` is set, it is promoted once it has caught up."""
        self.has_effects = True
        return confchange.add(self.state, member)

    def update(self, member: Member) -> Accepted | Refused:
        """Change a member's name, store ID and addresses."""
        self.has_effects = True
        return confchange.update(self.state, member)

    def remove(self, node_id: int) -> Accepted | Refused:
        """Remove a member from the configuration."""
        self.has_effects = True
        return confchange.remove(self.state, node_id)

    def give_up(self, lost: frozenset[int], now_ms: int) -> Refused | None:
        """Drop voters that an operator has declared permanently lost, and start an election.

        Returns:
            `None` if the election has started, or else the rejection.
        """
        self._advance(now_ms)
        refused = confchange.give_up(self.state, lost)
        if refused is None:
            election.campaign(self.state)
        return refused

    def advance_stamp(self, stamp_ms: int) -> None:
        """Set the cluster time that the leader's next messages carry. It never decreases."""
        self.state.hear_time(max(self.state.stamp_ms, stamp_ms))

    def snapshot_taken(self, index: int, data: bytes, keep_entries: int = 0) -> None:
        """Store a snapshot and compact the log, unless a later snapshot already exists.

        Args:
            index: The last entry that the snapshot includes. It must have been applied.
            data: The encoded state machine.
            keep_entries: How many entries up to `index` to keep for slow followers.
        """
        state = self.state
        if index <= state.log.snapshot.index or index > state.handed_out:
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
        """Return the effects of all inputs since the last drain."""
        state = self.state
        if state.leading is not None:
            replication.flush(state, state.leading)
        persist = state.log.take_write(state.take_hard_state())
        committed = []
        if state.handed_out < state.commit_index:
            last = min(state.commit_index, state.handed_out + state.config.max_apply_entries)
            committed = state.log.slice(state.handed_out + 1, last)
            state.handed_out = last
        effects = Effects(
            messages=state.messages,
            persist=persist,
            restore=state.restore,
            committed=committed,
            reads_ready=state.reads_ready,
            reads_refused=state.reads_refused,
            notes=state.notes,
        )
        state.messages = []
        state.restore = None
        state.reads_ready = []
        state.reads_refused = []
        state.notes = []
        self.has_effects = state.handed_out < state.commit_index
        return effects

    def _advance(self, now_ms: int) -> None:
        """Advance the core's clock.

        A gap of a whole election timeout means that this process was paused. The peers' silence
        during the pause is no sign of failure, so a leader does not count it against them.
        """
        state = self.state
        self.has_effects = True
        gap = now_ms - state.now_ms
        if gap <= 0:
            return
        if gap >= state.config.election_timeout_ms and state.leading is not None:
            for progress in state.leading.peers.values():
                progress.heard_ms += gap
        state.now_ms = now_ms

    # Queries

    @property
    def next_deadline_ms(self) -> int:
        """The time at which `tick` must next be called, on the same clock as `now_ms`."""
        state = self.state
        if state.founders is not None:
            return state.founders.deadline
        if state.leading is None:
            return state.election_deadline
        if state.leading.transfer_target is not None:
            return min(state.leading.heartbeat_deadline, state.leading.transfer_deadline)
        return state.leading.heartbeat_deadline

    @property
    def role(self) -> Role:
        """This node's current role."""
        return self.state.role

    @property
    def term(self) -> int:
        """The current term."""
        return self.state.term

    @property
    def voted_for(self) -> int | None:
        """The candidate that this node voted for in the current term, if any."""
        return self.state.voted_for

    @property
    def leader_id(self) -> int | None:
        """The ID of the current leader, if it is known."""
        return self.state.leader_id

    @property
    def commit_index(self) -> int:
        """The index of the last entry known to be committed."""
        return self.state.commit_index

    @property
    def handed_out(self) -> int:
        """The index of the last entry returned in `Effects.committed`."""
        return self.state.handed_out

    @property
    def last_index(self) -> int:
        """The index of the last entry in the log."""
        return self.state.log.last_index

    @property
    def snapshot_index(self) -> int:
        """The index of the last entry that the current snapshot includes."""
        return self.state.log.snapshot.index

    @property
    def configuration(self) -> Configuration:
        """The configuration in effect, which may not be committed yet."""
        return self.state.members.configuration

    @property
    def configuration_index(self) -> int:
        """The log index of the configuration in effect."""
        return self.state.members.index

    @property
    def stamp_ms(self) -> int:
        """The cluster time last reported by the most recent leader."""
        return self.state.stamp_ms

    @property
    def founding(self) -> bool:
        """Whether this node is still waiting for the cluster to be bootstrapped."""
        return self.state.founders is not None

    @property
    def transferring(self) -> bool:
        """Whether this node is transferring its leadership."""
        return self.state.leading is not None and self.state.leading.transfer_target is not None

    def entry_term(self, index: int) -> int | None:
        """Return the term of an entry, or `None` if it is compacted or not in the log."""
        return self.state.log.term_at(index)

    def progress(self) -> list[PeerProgress]:
        """Return the replication progress of each peer.

        The list is empty unless this node leads.
        """
        leading = self.state.leading
        if leading is None:
            return []
        return [
            PeerProgress(
                node_id=peer,
                voter=peer in self.state.members.voters,
                state=progress.state,
                match_index=progress.match_index,
                next_index=progress.next_index,
                silent_ms=max(0, self.state.now_ms - progress.heard_ms),
            )
            for peer, progress in leading.peers.items()
        ]
