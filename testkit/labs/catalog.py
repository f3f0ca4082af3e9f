"""The six labs, and the parts of the source that each one leaves to the student."""

from dataclasses import dataclass
from typing import Final

from testkit.sim.loading import SERVICES


@dataclass(frozen=True, slots=True)
class LabFile:
    """A source file that the student completes and submits.

    Attributes:
        path: The path, relative to the root of the checkout or of the copy.
        functions: The functions and methods that keep only their signature and docstring.
        rows: The keys, as source text, whose entries are removed from `tables`.
        tables: The module's dictionaries that lose those entries, at any depth.
        keeps_helpers: If false, the file loses everything except its imports and `functions`.
    """

    path: str
    functions: tuple[str, ...] = ()
    rows: tuple[str, ...] = ()
    tables: tuple[str, ...] = ()
    keeps_helpers: bool = True


@dataclass(frozen=True, slots=True)
class Lab:
    """One lab.

    Attributes:
        number: The number on the command line.
        name: The name of its handout and of its module in `stages/`.
        title: The topic.
        service: The short name of the service.
        files: The files that the student completes.
        uses_scenarios: Whether the copy needs the service's scenarios and simulations. The other
            labs must not receive them, because their support code has a model of the solution.
    """

    number: int
    name: str
    title: str
    service: str
    files: tuple[LabFile, ...]
    uses_scenarios: bool = True

    @property
    def directory(self) -> str:
        """The name of the service's directory."""
        return SERVICES[self.service]

    @property
    def import_root(self) -> str:
        """The directory that contains the service's package and its main.py."""
        return f"{self.directory}/src" if self.service == "lock" else self.directory


_LOCK: Final = "distributed-lock-py/src/lock_manager/core"
_QUEUE: Final = "queue-py/message_queue/core"

LABS: Final = (
    Lab(
        1,
        "election",
        "Raft's election",
        "lock",
        (
            LabFile(
                f"{_LOCK}/raft/election.py",
                (
                    "_is_up_to_date",
                    "_judge_request",
                    "_decide_vote",
                    "start_election",
                    "on_vote_reply",
                ),
            ),
        ),
    ),
    Lab(
        2,
        "replication",
        "Raft's replication and commit rule",
        "lock",
        (
            LabFile(f"{_LOCK}/raft/follower.py", ("_missing_entries", "_accept_append")),
            LabFile(f"{_LOCK}/raft/quorum.py", ("majority_value",)),
            LabFile(f"{_LOCK}/raft/replication.py", ("advance_commit", "_find_possible_match")),
        ),
    ),
    Lab(
        3,
        "deadlock",
        "Deadlock detection",
        "lock",
        (LabFile(f"{_LOCK}/locks/deadlock.py", ("find_cycle",), keeps_helpers=False),),
        uses_scenarios=False,
    ),
    Lab(
        4,
        "ring",
        "The hash ring and quorum writes",
        "queue",
        (
            LabFile(f"{_QUEUE}/placement/ring.py", ("_place_nodes", "_walk")),
            LabFile(
                f"{_QUEUE}/replication/step.py", ("has_majority", "is_blocked_by", "majority_seq")
            ),
            LabFile(f"{_QUEUE}/replication/leader.py", ("on_own_write", "on_append_reply")),
        ),
    ),
    Lab(
        5,
        "mesi",
        "MESI's transitions",
        "cache",
        (
            LabFile(
                "cache-py/mesi_cache/core/cache/table.py",
                rows=(
                    "E.LOAD",
                    "E.STORE",
                    "E.COMMIT",
                    "E.EVICT",
                    "E.INV",
                    "E.FETCH_KEEP",
                    "E.FETCH_DROP",
                    "E.DATA_S",
                    "E.DATA_E",
                    "E.DATA_M",
                    "E.DATA_DEAD",
                ),
                tables=("_WAITING_FOR_READ", "_OWNED", "_ROWS"),
            ),
        ),
    ),
    Lab(
        6,
        "access",
        "The access rule",
        "secure",
        (
            LabFile(
                "secure-app-py/secure_store/core/access/policy.py",
                (
                    "matches",
                    "specificity",
                    "find_deciding_rule",
                    "is_allowed",
                    "_insert",
                    "_search",
                ),
            ),
        ),
        uses_scenarios=False,
    ),
)
