"""The part of the replication state that must survive a restart."""

import msgspec

from mesi_cache.core.replication.messages import NO_BALLOT, Ballot
from mesi_cache.core.replication.view import View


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
    """

    members_version: int = 0
    view: View | None = None
    promised: Ballot = NO_BALLOT
    accepted_ballot: Ballot = NO_BALLOT
    accepted_view: View | None = None
    is_blank: bool = False
