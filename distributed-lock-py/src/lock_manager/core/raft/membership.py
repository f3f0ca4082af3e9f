"""Cluster configurations and their history in the log.

See §6 of the Raft paper and chapter 4 of Ongaro's thesis.

A configuration takes effect as soon as it is appended, and is rolled back if its entry is
truncated.

Each change adds or removes a single server, so any majority of the old configuration overlaps any
majority of the new one. A change is allowed only after the previous change is committed. The
no-op entry that starts the leader's term must be committed too, which avoids the bug that Ongaro
reported on the raft-dev list in 2015.
"""

from collections.abc import Iterable

import msgspec

from lock_manager.core.raft.messages import Configuration, EntryKind, LogEntry, Member, Snapshot

# A configuration is the payload of a log entry. An invalid one raises `msgspec.DecodeError`.
encode_configuration = msgspec.msgpack.Encoder().encode
decode_configuration = msgspec.msgpack.Decoder(Configuration).decode


class ConfigurationHistory:
    """The configurations in the log, oldest first.

    The first one comes from the snapshot or from the flags, and is the only one at or below the
    log's base index. The last one is in effect, unless `force` has overridden it.
    """

    __slots__ = ("_history", "configuration", "forced", "index", "voters")

    def __init__(
        self, bootstrap: Configuration, snapshot: Snapshot, entries: Iterable[LogEntry]
    ) -> None:
        initial_configuration = snapshot.configuration if snapshot.index else bootstrap
        # Each configuration, with the log index at which it takes effect.
        self._history: list[tuple[int, Configuration]] = [(snapshot.index, initial_configuration)]
        for entry in entries:
            if entry.kind is EntryKind.CONFIGURATION:
                self._history.append((entry.index, decode_configuration(entry.payload)))
        self._activate_latest()

    def _activate_latest(self) -> None:
        self.index, self.configuration = self._history[-1]
        self.voters = self.configuration.voters
        self.forced = False

    def force(self, configuration: Configuration) -> None:
        """Override the configuration until the history changes or `clear_forced` is called."""
        self.configuration, self.voters = configuration, configuration.voters
        self.forced = True

    def clear_forced(self) -> None:
        """Return to the log's configuration, because the cluster has a leader after all."""
        self._activate_latest()

    def append(self, index: int, configuration: Configuration) -> None:
        """Record the configuration at `index` and put it into effect."""
        self._history.append((index, configuration))
        self._activate_latest()

    def truncate_from(self, index: int) -> bool:
        """Drop the configurations from `index` on, and return whether there were any."""
        previous_length = len(self._history)
        while len(self._history) > 1 and self._history[-1][0] >= index:
            self._history.pop()
        self._activate_latest()
        return len(self._history) != previous_length

    def has_removed(self, node_id: int, store_id: str) -> bool:
        """Return whether the node was a member with this store, and its position is now vacant."""
        if self.configuration.get(node_id) is not None:
            return False
        earlier = (configuration.get(node_id) for _, configuration in self._history)
        return any(member is not None and member.store_id == store_id for member in earlier)

    def as_of(self, index: int) -> Configuration:
        """Return the configuration in effect at `index`, which must not be compacted."""
        return next(
            (
                configuration
                for start_index, configuration in reversed(self._history)
                if start_index <= index
            ),
            self._history[0][1],
        )

    def compact(self, index: int) -> None:
        """Drop the configurations that were superseded at or before `index`."""
        while len(self._history) > 1 and self._history[1][0] <= index:
            del self._history[0]

    def install(self, snapshot: Snapshot, *, keep_later: bool) -> None:
        """Replace the history with a leader's snapshot, optionally keeping later changes."""
        later_changes = [item for item in self._history if keep_later and item[0] > snapshot.index]
        self._history = [(snapshot.index, snapshot.configuration), *later_changes]
        self._activate_latest()


def with_learner(configuration: Configuration, member: Member) -> Configuration:
    """Return a copy with `member` added as a learner. A voter is marked for later promotion."""
    learner = msgspec.structs.replace(member, voter=False, promote=member.voter or member.promote)
    return Configuration(
        tuple(sorted((*configuration.members, learner), key=lambda item: item.node_id))
    )


def with_promoted(configuration: Configuration, node_id: int) -> Configuration:
    """Return a copy in which the given learner is a voter."""
    return Configuration(
        tuple(
            msgspec.structs.replace(member, voter=True, promote=False)
            if member.node_id == node_id
            else member
            for member in configuration.members
        )
    )


def with_updated(configuration: Configuration, update: Member) -> Configuration:
    """Return a copy with a member's name, store ID and addresses taken from `update`."""
    return Configuration(
        tuple(
            msgspec.structs.replace(update, voter=member.voter, promote=member.promote)
            if member.node_id == update.node_id
            else member
            for member in configuration.members
        )
    )


def without(configuration: Configuration, node_id: int) -> Configuration:
    """Return a copy without the given member."""
    return Configuration(
        tuple(member for member in configuration.members if member.node_id != node_id)
    )
