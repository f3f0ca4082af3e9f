"""The ownership of holds: which caller may reenter, read or release which of them.

The rest of the client imports only the names in this file. The package performs no I/O on the
cluster. Each `acquire` or `with` statement creates an `Attempt`, which either shares a claim of its
caller or prepares a new one. `LockHolds` then finds the resulting `Hold` for `held` and `release`.

Read the modules in this order:

1. `owners`: the caller of an operation, and the owner of a hold.
2. `holds` and `contexts`: one hold, and the record of it in a `contextvars` context.
3. `attempts` and `nesting`: reentry, and the locks that a waiting caller reports to the cluster.
4. `selection`, `former_holders` and `statements`: the hold to which a call or an exit refers.
5. `scopes`, `bytecode`, `tasks` and `sweeper`: the inference that separates the jobs and the
   generators of one thread or task. Programs depend on its results, so it is frozen. Recommend
   `owner=` for any case that it does not cover.
"""

from lock_manager.client.ownership.attempts import Attempt
from lock_manager.client.ownership.holds import Hold
from lock_manager.client.ownership.nesting import ClientHolds
from lock_manager.client.ownership.owners import (
    Caller,
    LookupTarget,
    Owner,
    calling_frame,
    check_owner,
    records_lookup,
)
from lock_manager.client.ownership.selection import LockHolds
from lock_manager.client.ownership.statements import PairedExit, Statement
from lock_manager.client.ownership.sweeper import sweep

__all__ = [
    "Attempt",
    "Caller",
    "ClientHolds",
    "Hold",
    "LockHolds",
    "LookupTarget",
    "Owner",
    "PairedExit",
    "Statement",
    "calling_frame",
    "check_owner",
    "records_lookup",
    "sweep",
]
