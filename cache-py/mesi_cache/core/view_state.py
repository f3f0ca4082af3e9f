"""The part of the replication state that must survive a restart."""

from enum import StrEnum

import msgspec

from mesi_cache.core.replication_messages import NO_BALLOT, Ballot
from mesi_cache.core.view import View

UNKNOWN_LOSS = 1 << 40  # The size of a loss that cannot be measured, but has left some records.


class LossKind(StrEnum):
    """The ways in which a member's main memory can lack writes. The values are stored."""

    # The log has lost its unsynced end, as it may in a power failure with `--fsync=interval`.
    POWER_FAILURE = "power_failure"
    # The log has lost its end, and that may include writes that had to survive.
    SHORT_LOG = "short_log"
    # The files were damaged and have been set aside. The member must not act as a holder.
    DAMAGE = "damage"
    # An operator has given up the damaged data. The member may act as a holder of what is left.
    ACCEPTED = "accepted"


class DataLoss(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A loss of writes that a member has detected in its own files."""

    kind: LossKind
    description: str  # It names the file.
    # The size of the lost end of the log, or after a salvage, a measure of the lost rows. It only
    # ranks the members, and is 0 if everything is lost.
    log_bytes: int = 0


class ViewState(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A member's latest view, and its votes on the next one.

    Attributes:
        members_version: The member list that the other fields refer to.
        view: The latest view that is known to be chosen, or None for view 0.
        promised: The highest ballot that this member has promised or accepted.
        accepted_ballot: The ballot of `accepted_view`.
        accepted_view: The proposal that this member accepted last.
        is_blank: The data directory is new or was found to be outdated, and no view has listed
            this member since. The member may have forgotten earlier votes and writes.
        loss: The loss that this member has detected since a view last listed it, or None.
    """

    members_version: int = 0
    view: View | None = None
    promised: Ballot = NO_BALLOT
    accepted_ballot: Ballot = NO_BALLOT
    accepted_view: View | None = None
    is_blank: bool = False
    loss: DataLoss | None = None

    def without_votes(self, members_version: int, view: View | None = None) -> ViewState:
        """Return the state for a later view or member list."""
        return ViewState(members_version, view, is_blank=self.is_blank, loss=self.loss)

    def has_other_holders(self, member: str) -> bool:
        """Return whether, in the latest view, `member` is not the only holder of any key."""
        view = self.view
        if view is None or not view.has_backups or view.successor is not None:
            return False
        return not view.failed or member not in view.homes
