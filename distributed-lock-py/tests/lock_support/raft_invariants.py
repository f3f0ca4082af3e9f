"""Executable Raft invariants: figure 3 of the Raft paper, plus durability rules.

The simulation and the scenario runner report every call of `RaftCore.drain` and every completed
write to a `RaftChecker`. It raises `InvariantError` at the first step that violates an invariant,
usually long before a client could observe the violation.

`check_node` checks the state of a single node. `RaftChecker` checks the whole cluster's history.
"""

from collections.abc import Iterable, Mapping

from lock_manager.core.raft import (
    AppendReply,
    Configuration,
    Effects,
    HardState,
    LogEntry,
    Message,
    Persist,
    RaftCore,
    RequestVote,
    RestoredState,
    Role,
    Snapshot,
    VoteReply,
)
from lock_manager.core.raft.quorum import majority


class InvariantError(AssertionError):
    """A protocol invariant was violated. This always indicates a bug."""


def _require(condition: bool, message: str) -> None:
    if not condition:
        raise InvariantError(message)


class DiskImage:
    """An in-memory model of a store, which tests compare with the real store."""

    def __init__(self, restored: RestoredState | None = None) -> None:
        restored = restored or RestoredState()
        self.hard_state: HardState = restored.hard_state
        self.snapshot: Snapshot = restored.snapshot
        self.entries: list[LogEntry] = list(restored.entries)

    def apply(self, write: Persist) -> None:
        """Apply one write, and check that it leaves no gap or overlap in the log."""
        if write.hard_state is not None:
            self.hard_state = write.hard_state
        if write.snapshot is not None:
            self.snapshot = write.snapshot
        if write.truncate_from is not None:
            while self.entries and self.entries[-1].index >= write.truncate_from:
                self.entries.pop()
        if write.compact_to is not None:
            _require(write.compact_to <= self.snapshot.index, "compacted above the snapshot")
            first = self.entries[0].index if self.entries else 1
            del self.entries[: max(0, write.compact_to - first + 1)]
        if write.entries:
            previous_index = self.entries[-1].index if self.entries else write.entries[0].index - 1
            _require(
                write.entries[0].index == previous_index + 1,
                "the store's log has a gap or an overlap",
            )
            if not self.entries:
                _require(
                    write.entries[0].index <= self.snapshot.index + 1,
                    "there is a gap between the stored snapshot and the stored log",
                )
            self.entries.extend(write.entries)

    @property
    def restored(self) -> RestoredState:
        """The state that a node would load from this disk."""
        return RestoredState(
            hard_state=self.hard_state, snapshot=self.snapshot, entries=tuple(self.entries)
        )

    @property
    def last_index(self) -> int:
        """The index of the last stored entry, or of the snapshot if there are no entries."""
        return self.entries[-1].index if self.entries else self.snapshot.index

    def contains(self, index: int, term: int) -> bool:
        """Return whether the entry is durable here, either in the log or in the snapshot."""
        if index <= self.snapshot.index:
            return True
        if not self.entries:
            return False
        offset = index - self.entries[0].index
        return 0 <= offset < len(self.entries) and self.entries[offset].term == term


def check_node(core: RaftCore) -> None:
    """Check the state of one node. This is cheap enough to run after every step."""
    state, log = core.state, core.state.log
    _require(state.delivered_index <= state.commit_index, "applied beyond the commit index")
    _require(state.commit_index <= log.last_index, "the commit index lies beyond the log")
    _require(
        log.snapshot.index <= state.delivered_index,
        "the snapshot includes entries that were not applied",
    )
    _require(log.base_index <= log.snapshot.index, "compacted beyond the snapshot")
    _require(log.durable_index <= log.last_index, "the durable index lies beyond the log")
    _require(log.last_term <= state.term, "the log has an entry from a future term")
    _require(
        (state.leader_state is not None) == (state.role is Role.LEADER),
        "leader_state does not match the role",
    )
    _require(
        (state.leader_id == state.me) == (state.role is Role.LEADER),
        "leader_id does not match the role",
    )
    if state.role is Role.CANDIDATE:
        _require(state.voted_for == state.me, "a candidate did not vote for itself")
    if state.leader_state is not None:
        noop_term = log.term_at(state.leader_state.noop_index)
        _require(noop_term in (None, state.term), "a leader overwrote its own log")
        _require(log.last_index >= state.leader_state.noop_index, "a leader truncated its own log")
        for progress in state.leader_state.peers.values():
            _require(
                progress.match_index < progress.next_index, "next_index is not above match_index"
            )
            _require(
                progress.match_index <= log.last_index,
                "a peer's match_index lies beyond the leader's log",
            )


class RaftChecker:
    """A checker that follows all nodes of a cluster and verifies Raft's safety properties.

    Args:
        contents: Whether to compare the payloads of entries. If false, entries are compared only by
            index and term.
    """

    def __init__(self, *, contents: bool = True) -> None:
        self.contents = contents
        self.disks: dict[int, DiskImage] = {}
        self.leaders: dict[int, int] = {}  # term -> node
        self.votes: dict[tuple[int, int], int] = {}  # (node, term) -> its durable vote
        # (index, term) -> (term of the previous entry, content)
        self.entries: dict[tuple[int, int], tuple[int, object]] = {}
        self.applied: dict[int, tuple[int, object]] = {}  # index -> (term, content)
        # The highest committed entry: its index and term, the term of the leader that committed it,
        # and the configuration at that time.
        self.committed_index = 0
        self.committed_term = 0
        self.committed_by_term = 0
        self.committed_configuration = Configuration()
        self._lost_disks: dict[int, DiskImage] = {}  # The last disk image of each wiped node.
        # Node -> (term, commit index) last seen since the node started.
        self._last_seen: dict[int, tuple[int, int]] = {}
        # (node, read ID) -> commit index when the read began.
        self._read_start_indexes: dict[tuple[int, int], int] = {}

    # Inputs

    def on_start(self, node: int, disk: DiskImage) -> None:
        """Record that a node started or restarted. `disk` holds what is known to be durable."""
        self.disks[node] = disk
        self._last_seen.pop(node, None)
        self.check_durable()

    def on_wipe(self, node: int) -> None:
        """Record that a node lost its disk.

        The node's earlier votes are forgotten, because its peers no longer count its votes. Entries
        that were committed with the help of the lost disk still count as having been durable there.
        """
        self.votes = {key: vote for key, vote in self.votes.items() if key[0] != node}
        self._lost_disks[node] = self.disks[node]

    def on_read(self, node: int, read_id: int) -> None:
        """Record the start of a linearizable read, which must see everything committed so far."""
        self._read_start_indexes[node, read_id] = self.committed_index

    def on_write(self, node: int, write: Persist) -> None:
        """Record a synced write. Call this in write order, before `RaftCore.persisted`."""
        disk = self.disks[node]
        previous_state = disk.hard_state
        disk.apply(write)
        new_state = disk.hard_state
        _require(new_state.term >= previous_state.term, "the stored term decreased")
        if new_state.voted_for is not None:
            vote = self.votes.setdefault((node, new_state.term), new_state.voted_for)
            _require(
                vote == new_state.voted_for, f"node {node} voted twice in term {new_state.term}"
            )
        elif new_state.term == previous_state.term:
            _require(
                previous_state.voted_for is None, "the stored vote was cleared within its term"
            )
        if write.truncate_from is not None or write.snapshot is not None:
            self.check_durable()  # No other write removes entries from a disk.

    def on_drain(self, node: int, core: RaftCore, effects: Effects) -> None:
        """Check the effects of one drain. Call this before carrying any of them out."""
        check_node(core)
        self._check_monotonic(node, core)
        if effects.persist is not None:
            self._check_matching(core, effects.persist.entries)
        self._check_sent(node, core, effects.messages)
        if core.role is Role.LEADER:
            leader = self.leaders.setdefault(core.term, node)
            _require(leader == node, f"two leaders in term {core.term}: {leader} and {node}")
        self._check_commit(node, core)
        for entry in effects.committed:
            first_applied = self.applied.setdefault(entry.index, (entry.term, self._content(entry)))
            _require(
                first_applied == (entry.term, self._content(entry)),
                f"index {entry.index} was applied as two different entries",
            )
        for ready_read in effects.reads_ready:
            min_index = self._read_start_indexes.pop((node, ready_read.read_id), 0)
            _require(
                ready_read.index >= min_index,
                "a read would miss an entry that was committed before it began",
            )

    # Checks

    def _content(self, entry: LogEntry) -> object:
        return (entry.kind, entry.payload) if self.contents else None

    def _check_monotonic(self, node: int, core: RaftCore) -> None:
        term, commit_index = self._last_seen.get(node, (self.disks[node].hard_state.term, 0))
        _require(core.term >= term, "the term decreased")
        _require(core.commit_index >= commit_index, "the commit index decreased")
        self._last_seen[node] = (core.term, core.commit_index)

    def _check_matching(self, core: RaftCore, entries: Iterable[LogEntry]) -> None:
        """Check the Log Matching property.

        By induction, it is enough that each (index, term) always has the same content and the same
        predecessor.
        """
        previous_term: int | None = None
        for entry in entries:
            if previous_term is None:
                previous_term = core.entry_term(entry.index - 1) or 0
            first_seen = self.entries.setdefault(
                (entry.index, entry.term), (previous_term, self._content(entry))
            )
            _require(
                first_seen == (previous_term, self._content(entry)),
                f"two different logs share index {entry.index}, term {entry.term}",
            )
            previous_term = entry.term

    def _check_sent(self, node: int, core: RaftCore, messages: Iterable[Message]) -> None:
        """Check that no message promises state that is not yet durable."""
        disk = self.disks[node]
        for message in messages:
            match message:
                case VoteReply(granted=True, pre_vote=False):
                    vote = HardState(message.term, message.to)
                    _require(disk.hard_state == vote, "a vote was sent before it was durable")
                case RequestVote(pre_vote=False):
                    vote = HardState(message.term, node)
                    _require(
                        disk.hard_state == vote, "a vote request was sent before it was durable"
                    )
                case AppendReply(success=True) if message.match_index and message.term == core.term:
                    # An entry without a known term has been compacted. It is therefore committed,
                    # and its index alone identifies it.
                    term = core.entry_term(message.match_index)
                    _require(
                        message.match_index <= disk.last_index
                        if term is None
                        else disk.contains(message.match_index, term),
                        "entries were acknowledged before they were durable",
                    )
                case _:
                    pass

    def _check_commit(self, node: int, core: RaftCore) -> None:
        """Check that commits are durable on a majority and that later leaders have them."""
        index = core.commit_index
        if index > self.committed_index and core.role is Role.LEADER:
            self.committed_index = index
            self.committed_term = core.entry_term(index) or 0
            self.committed_by_term = core.term
            self.committed_configuration = core.configuration
            self.check_durable()
        if core.role is Role.LEADER and core.term >= self.committed_by_term:
            _require(
                core.state.log.snapshot.index >= self.committed_index
                or core.entry_term(self.committed_index) == self.committed_term,
                f"leader {node} of term {core.term} lacks committed entry {self.committed_index}",
            )

    def check_durable(self) -> None:
        """Check that the last committed entry, and thus every earlier one, is on a majority."""
        voters = self.committed_configuration.voters
        if not voters:
            return
        replicas = sum(
            1
            for voter in voters
            if any(
                disk.contains(self.committed_index, self.committed_term)
                for disk in (self.disks.get(voter), self._lost_disks.get(voter))
                if disk is not None
            )
        )
        _require(
            replicas >= majority(len(voters)),
            f"committed entry {self.committed_index} is durable on {replicas} of {len(voters)}",
        )


def check_logs_match(cores: Mapping[int, RaftCore]) -> None:
    """Check the Log Matching property by comparing whole logs.

    If two logs have the same term at an index, they must be equal up to that index. This check is
    slow, so use it only in small scenarios or at the end of a run.
    """
    nodes = sorted(cores)
    for position, first_node in enumerate(nodes):
        for second_node in nodes[position + 1 :]:
            first_core, second_core = cores[first_node], cores[second_node]
            first_index = max(first_core.state.log.base_index, second_core.state.log.base_index) + 1
            later_entry_matched = False
            for index in range(
                min(first_core.last_index, second_core.last_index), first_index - 1, -1
            ):
                terms_match = first_core.entry_term(index) == second_core.entry_term(index)
                _require(
                    terms_match or not later_entry_matched,
                    f"logs of {first_node} and {second_node} differ below {index + 1}",
                )
                later_entry_matched = later_entry_matched or terms_match
