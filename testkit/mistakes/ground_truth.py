"""The true history of each directory, and the limits of what the nodes can detect.

The checker makes no exceptions other than these limits:

1. Empty nodes that meet the bootstrap rule form a new cluster if no running node knows the real
   one, unless they require prepared directories.
2. Nodes of another cluster serve its data if they are a majority, or if no running node knows the
   real cluster. They also fill directories that are empty or have lost their cluster ID.
3. A rollback goes unnoticed if enough nodes run to serve, and none of them knows better. A node
   knows about a write once it has been ready for `NOTICE_S` after that write.
4. A substitute directory that was repaired is the member's real data, so the original is outdated.
   If too many originals return together, the operator may have to return to the substitutes.
   A witness may have missed the repair, so an original that is ready beside only the witness can
   still turn out to be outdated.
5. If as many directories are impaired as a write has copies, the nodes may wait for the operator.
   If files were destroyed, the write may be lost, but only after that was accepted or reported.
"""

from collections.abc import Set
from dataclasses import dataclass, field
from enum import Enum, auto

from testkit.mistakes.adapter import Adapter
from testkit.mistakes.steps import Harm


class Content(Enum):
    """The owner of the data in a directory."""

    OWN = auto()
    EMPTY = auto()  # It stays so until its node has been seen ready.
    UNPREPARED = auto()  # Empty, and its node requires a prepared directory.
    OTHER_MEMBER = auto()
    OTHER_CLUSTER = auto()


@dataclass
class Facts:
    """The history of one directory. Writes are identified by their values, which sort by age."""

    content: Content = Content.OWN
    values: set[str] = field(default_factory=set)
    """The writes of which the directory has its member's share."""
    known_values: set[str] = field(default_factory=set)
    """The writes after which the directory has certainly recorded its peers' positions."""
    forgotten_values: set[str] = field(default_factory=set)
    """The writes that were missing from an unnoticed rollback in which the directory took part."""
    harms: set[Harm] = field(default_factory=set)
    """The harm that may not be repaired yet."""
    is_superseded: bool = False
    """Whether the peers may have accepted another directory for this member."""
    may_be_own: bool = False
    """Whether `OTHER_CLUSTER` is only assumed. The real cluster may have reached the node first."""
    has_lost_record: bool = False
    """Whether the file with the cluster ID was harmed, and may not be rewritten yet."""
    is_filled: bool = False
    """Whether an `EMPTY` directory was repaired from peers that may have been rolled back."""
    was_ready: bool = False
    """Whether its node has been ready in the real cluster since the directory was mounted."""


class GroundTruth:
    """The facts about the directories of one cluster.

    Attributes:
        mounted: The facts about the directory that each node currently uses.
        may_have_lost_data: Whether every copy of some write may have been destroyed (limit 5).
        sole_holders: The nodes that may have the only current copy of a key. See
            `Adapter.has_sole_holders`.
    """

    def __init__(self, adapter: Adapter) -> None:
        self._adapter = adapter
        self._nodes = frozenset(range(adapter.layout.size))
        # For each member, the writes that it may have acknowledged, on any directory.
        self._owed_values: list[set[str]] = [set() for _ in self._nodes]
        # The fewest copies that a write may have. It is lower after writes to a degraded cluster.
        self._copies = adapter.layout.copies
        self.mounted = [Facts() for _ in self._nodes]
        self.may_have_lost_data = False
        self.sole_holders: set[int] = set()
        self._previously_running: set[int] = set()
        # For each running empty node, the empty nodes that it has met. They count even if stopped.
        self._met_founders: dict[int, set[int]] = {}

    def select(self, nodes: Set[int], *contents: Content) -> set[int]:
        """Return those of `nodes` whose directories have one of the given contents."""
        return {node for node in nodes if self.mounted[node].content in contents}

    def intact_nodes(self) -> set[int]:
        """Return the nodes whose directories certainly need no repair."""
        return {
            node
            for node, facts in enumerate(self.mounted)
            if facts.content is Content.OWN
            and not (facts.harms or facts.is_superseded or facts.forgotten_values)
            and not self._missing_values(node)
        }

    def may_need_operator(self) -> bool:
        """Return whether the intact nodes may be unable to prove that they have every write."""
        intact_members = self.intact_nodes() - self._adapter.removed_nodes
        return len(self._nodes - intact_members) >= self._copies

    def forgotten_values(self, running: Set[int]) -> set[str]:
        """Return the writes that responses may lack because of limit 3."""
        return {value for node in running for value in self.mounted[node].forgotten_values}

    def misled_nodes(self, running: Set[int], settled: Set[int]) -> set[int]:
        """Return the nodes that may serve another cluster's data because of limit 2.

        `settled` are the nodes that have been running for at least `NOTICE_S`.
        """
        foreign = self.select(running, Content.OTHER_CLUSTER)
        is_majority = 2 * len(self.select(self._nodes, Content.OTHER_CLUSTER)) > len(self._nodes)
        may_serve = self._adapter.may_serve_new_cluster if is_majority else self._adapter.may_serve
        if may_serve(foreign) and (is_majority or not self._informed(settled)):
            return foreign
        return set()

    def on_starting(self, running: Set[int], starting: Set[int]) -> None:
        """Apply the limits to a simultaneous start, in which the best nodes may be the slowest."""
        latest = max(set().union(*self._owed_values), default="")
        best = {node for node in self._informed(starting) if self._knows(node, latest)}
        self.on_running(running | (starting - best))
        self.on_running(running | starting)

    def on_running(self, running: Set[int]) -> None:
        """Apply limits 1 to 3 to nodes that run at the same time."""
        empty = self.select(running, Content.EMPTY)
        blank = {node for node in empty if not self.mounted[node].is_filled}
        self._met_founders = {node: self._met_founders.get(node, set()) | blank for node in blank}
        founders = self.select(running, Content.OTHER_CLUSTER).union(*self._met_founders.values())
        can_bootstrap = self._adapter.can_bootstrap(founders) and not self._informed(running)
        if misled := self.misled_nodes(running, running):
            own = self.select(running, Content.OWN)
            blank |= {node for node in own if self.mounted[node].has_lost_record}
        if can_bootstrap and not self._adapter.can_bootstrap(founders & running):
            blank |= self.select(founders, Content.EMPTY)
        if can_bootstrap or misled:
            for node in blank:
                self.mounted[node].content = Content.OTHER_CLUSTER
                self.mounted[node].may_be_own = True
        members = self.select(running, Content.OWN, Content.EMPTY)
        forgotten = self.forgotten_values(members)
        if self._adapter.may_serve(members):
            for node in self.select(members, Content.OWN):
                missing = self._missing_values(node)
                if missing and not any(self._knows(peer, max(missing)) for peer in members):
                    forgotten |= missing
        # A directory that was filled from a rolled-back one contradicts no recorded position.
        is_concealed = bool(self.forgotten_values(empty))
        for node in members:
            if forgotten and (is_concealed or not self._knows(node, max(forgotten))):
                self.mounted[node].forgotten_values |= forgotten

    def note_sole_holders(self, running: Set[int]) -> None:
        """Record the nodes that may take over keys while too many others are down or impaired."""
        adapter, own = self._adapter, self.select(running, Content.OWN)
        is_degraded = adapter.may_serve(own) and not adapter.must_serve(own & self.intact_nodes())
        if adapter.has_sole_holders and is_degraded:
            self.sole_holders |= own
        failed, self._previously_running = self._previously_running - own, own
        if adapter.has_sole_holders and own and len(failed) > 1:
            # The one that is noticed last gets the others' keys, and no copies are made without it.
            self.sole_holders |= failed | own

    def on_acknowledged(self, values: Set[str], running: Set[int], ready: Set[int]) -> None:
        """Record writes. `ready` are the nodes that were ready before them."""
        for node in self.select(running, Content.OWN, Content.EMPTY):
            self._owed_values[node] |= values
            self.mounted[node].values |= values
        if values:
            self._copies = min(self._copies, max(1, len(ready - {self._adapter.layout.witness})))

    def on_correct_responses(self, ready: Set[int]) -> None:
        """Record that ready nodes have served the real cluster's data, so they formed no other."""
        for node in self.select(ready, Content.OTHER_CLUSTER):
            if self.mounted[node].may_be_own:
                self.mounted[node].content = Content.EMPTY

    def on_ready(self, ready: Set[int]) -> None:
        """Record that nodes are ready, by which they claim that their repairs are complete."""
        if self.forgotten_values(ready):
            for node in self.select(ready, Content.EMPTY):
                self.mounted[node].is_filled = True
            return
        values = set().union(*self._owed_values)
        for node in self.select(ready, Content.OWN, Content.EMPTY, Content.UNPREPARED):
            facts = self.mounted[node]
            facts.content, facts.was_ready = Content.OWN, True
            facts.is_superseded &= ready - {node} == {self._adapter.layout.witness}  # Limit 4.
            facts.has_lost_record = False
            facts.values, self._owed_values[node] = set(values), set(values)
            facts.harms -= {Harm.COMPRESS, Harm.DELETE}  # Corruption can stay unnoticed for long.
        if ready == self._nodes:
            self.sole_holders.clear()
        if ready == self.intact_nodes() == self._nodes:
            self._copies = self._adapter.layout.copies

    def note_possible_repair(self, nodes: Set[int]) -> None:
        """Apply limit 4 to nodes that return from other files, if the rest could repair them."""
        if self._adapter.layout.copies > 1 and self._adapter.may_serve(self._nodes - nodes):
            for node in nodes:
                self.mounted[node].is_superseded = True

    def note_possible_loss(self) -> None:
        """Apply limit 5 to the directories that are mounted now."""
        if self.may_need_operator() and any(each.harms - {Harm.COMPRESS} for each in self.mounted):
            self.may_have_lost_data = True

    def _missing_values(self, node: int) -> set[str]:
        return self._owed_values[node] - self.mounted[node].values

    def _informed(self, nodes: Set[int]) -> set[int]:
        """Return those of `nodes` that certainly know the real cluster."""
        return {node for node in self.select(nodes, Content.OWN) if self.mounted[node].known_values}

    def _knows(self, node: int, value: str) -> bool:
        return value in self.mounted[node].known_values
