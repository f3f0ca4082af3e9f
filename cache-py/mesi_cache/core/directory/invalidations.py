"""The entries of a home's list of its latest invalidations, which the dashboard shows.

Only the home knows which copies one request has invalidated, and whether that request then changed
the key. The list has no effect on the protocol, and it is not stored.
"""

from typing import Literal

import msgspec

from mesi_cache.core.messages import GetM, GetS
from mesi_cache.core.records import Record, is_expired

MAX_INVALIDATIONS = 12  # Per home. The dashboard shows as many for the whole cluster.

# A write that is then rejected invalidates an owner, because the home can evaluate the write only
# once the owner has stopped writing. A read does so if the owner cannot keep a shared copy.
type Cause = Literal["write", "delete", "expiry", "rejected_write", "read"]


class Invalidation(msgspec.Struct, frozen=True):
    """The copies of one key that one request has invalidated."""

    key: str
    cause: Cause
    by: str  # The ID of the requesting node.
    holders: list[str]  # The IDs of the nodes that have lost their copy.
    version: int  # Of the key's record after the request.
    at_ms: int  # The core uses cluster time, which the node converts to Unix time for its reports.


def find_cause(request: GetS | GetM, before: Record, after: Record, cluster_ms: float) -> Cause:
    """Return why a request has invalidated copies, given the key's record before and after it."""
    if is_expired(before, cluster_ms):
        return "expiry"
    if isinstance(request, GetS):
        return "read"
    if after.version == before.version:
        return "rejected_write"
    return "delete" if after.value is None else "write"
