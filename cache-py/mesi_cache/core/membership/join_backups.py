"""Backups for the keys of a joining member, which make it safe to cancel the join.

The old homes keep their records until a change ends, but the new home serves the keys before that.
If those records were used again, they could be stale. The joining member therefore treats each
key's old home as the key's backup, and reveals a write only after that member has logged it.
"""

from mesi_cache.core.directory.outcomes import RecordedOutcomes
from mesi_cache.core.members import Members
from mesi_cache.core.messages import Replicate
from mesi_cache.core.placement import Placement
from mesi_cache.core.records import LogEntry, Record
from mesi_cache.core.replication.shipping import LogShipper
from mesi_cache.core.replication_messages import Replicated
from mesi_cache.core.sequence import first_sequence
from mesi_cache.core.step import Step


class JoinBackups:
    """One process's part in a join, as the joining member or as an old home."""

    def __init__(self, me: str, members: Members, epoch: int, resend_ms: float) -> None:
        self._me = me
        self._members = members
        self._is_joining = me not in members.previous
        self._old_placement = Placement(list(members.previous))
        self.shipper = LogShipper(me, members.version, first_sequence(epoch), resend_ms)
        self._logged_index = 0  # The joining member's last batch that this old home has logged.

    def _roles(self, key: str) -> tuple[tuple[str, ...], tuple[str, ...]]:
        old_home = self._old_placement.home(key)
        if not key or old_home in self._members.lost:  # Imported outcomes have an empty key.
            return (self._me,), ()
        return (self._me, old_home), ()

    def on_loaded(self, step: Step, key: str, record: Record | None) -> None:
        """Send a local record again, because a crash may have kept it from its old home."""
        if self._is_joining and record is not None:
            step.log.append(LogEntry(key, record))

    def receive(
        self, step: Step, source: str, message: Replicate | Replicated, outcomes: RecordedOutcomes
    ) -> None:
        """Log and confirm the joining member's writes, or handle such a confirmation."""
        if message.members_version != self._members.version:
            return
        if isinstance(message, Replicated):
            self.shipper.on_confirmed(step, source, message.index)
            return
        if message.previous <= self._logged_index < message.index:
            self._logged_index = message.index
            outcomes.record(step, message.entries)
            step.log += message.entries
        step.send.append((source, Replicated(message.members_version, 0, self._logged_index)))

    def finish(self, step: Step) -> None:
        """Send the writes of `step` to their old homes, and hold back what reveals them."""
        if self._is_joining:
            self.shipper.ship(step, self._roles)
            step.send += step.confirmed
