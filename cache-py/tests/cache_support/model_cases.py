"""The cases for the model checker: two or three nodes, one or two keys, and various faults.

Run `tests/model/run.py` to explore them and print the number of states.
"""

from cache_support.model_checker import Case, FaultBudget, Idempotent, Script, ScriptOperation
from mesi_cache.core.placement import Placement
from mesi_cache.core.records import Cas, Delete, Incr, Write

type Operations = list[ScriptOperation]
# Clock jumps in milliseconds. They trigger all resends, expire a lease at the cache only, and
# expire it at the granting node too, respectively.
PAST_RESEND, PAST_CACHE_LEASE, PAST_LEASE = 720, 975, 1100


def _key_with_home(home: str, *names: str) -> str:
    """Return a key that the node `home` stores in a cluster of `names`."""
    placement = Placement(list(names))
    return next(k for k in (f"k{i}" for i in range(100)) if placement.home(k) == home)


# Keys for two and for three nodes. The home (storing node) of X2 and X3 is a, and the home of Y2
# and Y3 is b.
X2, Y2 = (_key_with_home(home, "a", "b") for home in "ab")
X3, Y3 = (_key_with_home(home, "a", "b", "c") for home in "ab")
ONE, TWO, READ = Write(b"1"), Write(b"2"), None
INCR = Incr(1)
IDEMPOTENT_INCR = Idempotent("once", Incr(1))
IDEMPOTENT_CAS = Idempotent("once", Cas(1, b"9"))  # Has an effect only in some orders.


def two_nodes(a: Operations, b: Operations) -> dict[str, Script]:
    """Return scripts for two nodes that both access one key, whose home is a."""
    return {"a": [(X2, operation) for operation in a], "b": [(X2, operation) for operation in b]}


def three_nodes(a: Operations, b: Operations, c: Operations) -> dict[str, Script]:
    """Return scripts for three nodes that all access one key, whose home is a."""
    return {
        "a": [(X3, operation) for operation in a],
        "b": [(X3, operation) for operation in b],
        "c": [(X3, operation) for operation in c],
    }


# The test suite explores these cases completely.
SMALL: dict[str, Case] = {
    "two writers that read back": Case(two_nodes([ONE, READ], [TWO, READ])),
    "a write, a read and an eviction": Case(
        two_nodes([ONE, READ], [READ, TWO]), FaultBudget(evict=1)
    ),
    "a delete, a compare-and-set and a read": Case(
        two_nodes([ONE, Delete()], [Cas(1, b"2"), READ])
    ),
    "a duplicated message": Case(two_nodes([ONE], [TWO, READ]), FaultBudget(duplicate=1, evict=1)),
    "a lost message and a timeout": Case(
        two_nodes([], [INCR, READ]),
        FaultBudget(drop=1, time=(PAST_RESEND, PAST_LEASE)),
        max_in_flight=3,
    ),
    "a crash of home or owner": Case(
        two_nodes([], [INCR, INCR]), FaultBudget(crash=1, time=(PAST_LEASE,)), max_in_flight=3
    ),
    "leases that expire": Case(
        two_nodes([INCR], [READ]), FaultBudget(time=(PAST_CACHE_LEASE, PAST_LEASE)), max_in_flight=3
    ),
    "two keys, each written on one node and read on the other": Case(
        {"a": [(X2, ONE), (Y2, READ)], "b": [(Y2, ONE), (X2, READ)]}
    ),
    "three nodes, two that write": Case(
        three_nodes([], [INCR, READ], [INCR, READ]), symmetric=("b", "c")
    ),
    "three nodes, a write with two readers": Case(
        three_nodes([INCR], [READ], [READ]),
        FaultBudget(evict=1),
        symmetric=("b", "c"),
        max_in_flight=3,
    ),
    "three nodes, two keys": Case(
        {"a": [(Y3, READ)], "b": [(X3, ONE)], "c": [(X3, READ), (Y3, ONE)]}, max_in_flight=3
    ),
    "an idempotent write retried on the other node": Case(
        two_nodes([IDEMPOTENT_INCR], [IDEMPOTENT_INCR]),
        FaultBudget(drop=1, crash=1, time=(PAST_LEASE,)),
        max_in_flight=3,
    ),
    "a node joins, and the first leaves": Case(
        {"a": [(X2, INCR)], "b": []}, joins="b", leaves="a", max_in_flight=5
    ),
    "an idempotent write without effect": Case(
        two_nodes([ONE, IDEMPOTENT_CAS], [IDEMPOTENT_CAS]),
        FaultBudget(crash=1, time=(PAST_LEASE,)),
        max_in_flight=3,
    ),
}
# These cases take minutes to explore completely.
LARGE: dict[str, Case] = {
    "a node joins, and writes": Case({"a": [], "b": [(X2, INCR)]}, joins="b", max_in_flight=6),
    "a node joins, both write": Case(
        {"a": [(X2, INCR)], "b": [(X2, INCR)]}, joins="b", max_in_flight=5
    ),
    "a node joins, and one crashes": Case(
        {"a": [(X2, INCR)], "b": []},
        FaultBudget(crash=1, time=(PAST_LEASE,)),
        joins="b",
        max_in_flight=5,
    ),
    "a node joins while one of its keys is written": Case(
        {"a": [(X2, ONE)], "b": []}, joins="b", max_in_flight=6
    ),
    "three nodes, an idempotent write, a crash": Case(
        three_nodes([ONE], [IDEMPOTENT_CAS], [IDEMPOTENT_CAS]),
        FaultBudget(crash=1, drop=1, time=(PAST_LEASE,)),
        symmetric=("b", "c"),
        max_in_flight=3,
    ),
    "an idempotent write under all faults": Case(
        two_nodes([IDEMPOTENT_INCR], [INCR, IDEMPOTENT_INCR]),
        FaultBudget(drop=1, crash=1, evict=1, time=(PAST_LEASE,)),
        max_in_flight=3,
    ),
    "three nodes that read and write": Case(
        three_nodes([READ], [INCR, READ], [INCR, READ]), symmetric=("b", "c"), max_in_flight=5
    ),
    "a lost message between readers": Case(
        two_nodes([ONE], [READ, READ]),
        FaultBudget(drop=1, duplicate=1, time=(PAST_RESEND, PAST_LEASE)),
    ),
    "a crash, and leases": Case(
        two_nodes([INCR], [INCR, READ]),
        FaultBudget(crash=1, time=(PAST_RESEND, PAST_LEASE, PAST_RESEND)),
        max_in_flight=3,
    ),
    "three nodes, a crash, and leases": Case(
        three_nodes([], [INCR], [INCR]),
        FaultBudget(crash=1, time=(PAST_LEASE, PAST_RESEND)),
        symmetric=("b", "c"),
        max_in_flight=3,
    ),
    "three nodes, one paused": Case(
        three_nodes([], [INCR, READ], [READ, INCR]),
        FaultBudget(drop=1, pause=1, time=(PAST_CACHE_LEASE, PAST_LEASE)),
        max_in_flight=3,
    ),
    "two keys, evictions and a lost message": Case(
        {"a": [(X2, ONE), (Y2, READ)], "b": [(Y2, ONE), (X2, READ)]},
        FaultBudget(drop=1, evict=1, time=(PAST_RESEND, PAST_LEASE)),
    ),
    "three nodes, two keys, evictions": Case(
        {"a": [(Y3, ONE), (X3, READ)], "b": [(X3, ONE)], "c": [(X3, READ), (Y3, READ)]},
        FaultBudget(evict=1),
    ),
}
