"""The ownership of holds: which caller may reenter, read or release which of them.

`BaseClient.lock` states the rules. The rest of the client imports only the names in this file, and
the package performs no I/O. Each `acquire` or `with` statement creates an `Attempt`, which either
shares a claim of its owner or prepares a new one. `LockHolds` then finds the resulting `Hold` for
`held` and `release`.

Read the modules in this order:

1. `callers`: the identity of the code that uses a lock.
2. `holds` and `contexts`: one hold, and the record of it in a `contextvars` context.
3. `statements` and `calls`: the hold of a `with` statement, and that of a decorated call.
4. `selection`: the hold to which `held`, `release` or an exit refers.
5. `nesting` and `attempts`: reentry, and the locks that a waiting caller reports to the cluster.
"""

from lock_manager.client.ownership.attempts import Attempt
from lock_manager.client.ownership.callers import Caller, check_owner
from lock_manager.client.ownership.calls import find_call, running_call
from lock_manager.client.ownership.holds import Hold
from lock_manager.client.ownership.nesting import ClientHolds
from lock_manager.client.ownership.selection import LockHolds
from lock_manager.client.ownership.statements import PairedEnter, PairedExit, Statement

__all__ = [
    "Attempt",
    "Caller",
    "ClientHolds",
    "Hold",
    "LockHolds",
    "PairedEnter",
    "PairedExit",
    "Statement",
    "check_owner",
    "find_call",
    "running_call",
]
