"""Run the model checker and print the number of states that each case reaches.

Usage: python run.py [NAME...] [--worlds N] [--deviations N] [--all]

`cache_support/model_checker.py` explains the search. The test suite explores 14 small cases
completely (about 11,000 states), and the beginning of 13 larger ones. These large cases have been
explored completely, each within minutes and with this number of states:

    three nodes that read and write                 2,732
    a lost message between readers                 11,981
    three nodes, a crash, and leases               27,419
    three nodes, two keys, evictions               54,683
    a crash, and leases                           183,059
    three nodes, an idempotent write, a crash      21,298
    an idempotent write under all faults           77,260
    a node joins, both write                        8,440

The remaining large cases have not been explored completely. They include a crash during a join,
evictions combined with a lost message, and a paused node.

The cases of `cache_support/failover_model.py` use a bounded search. Each has a fault of its own,
such as a crash of the home and its return, and a client that holds a copy in a near cache.
`--deviations` sets how many further faults one schedule may have. With one, a case has up to about
1,700 schedules and takes a few minutes, so the test suite runs a sample.

`cache_support/near_model.py` explores one home and two clients with near caches completely.
"""

import argparse
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # mesi_cache
sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # cache_support

from cache_support.failover_model import CASES as FAILOVER
from cache_support.failover_model import explore_failover
from cache_support.model_cases import LARGE, SMALL
from cache_support.model_checker import explore
from cache_support.near_model import CASES as NEAR
from cache_support.near_model import explore_near


def _peak_mb() -> int:
    """Return the peak memory use of this process in MB, or 0 on Windows."""
    try:
        import resource
    except ImportError:
        return 0
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    # macOS reports bytes, and Linux reports kilobytes.
    return peak >> (20 if sys.platform == "darwin" else 10)


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", help="cases to explore (default: all small ones)")
    parser.add_argument("--worlds", type=int, default=1_000_000, help="maximum number of states")
    parser.add_argument(
        "--all", action="store_true", help="also explore the large and the failover cases"
    )
    parser.add_argument("--deviations", type=int, default=1, help="bound for the failover cases")
    args = parser.parse_args(argv)
    cases = {**SMALL, **LARGE}
    known = [*cases, *FAILOVER, *NEAR]
    names = args.names or (known if args.all else list(SMALL))
    if unknown := [name for name in names if name not in known]:
        parser.error(f"unknown case {unknown[0]!r}; choose from: {', '.join(known)}")
    for name in names:
        started = time.perf_counter()
        result: object
        if name in FAILOVER:
            result = explore_failover(name, deviations=args.deviations)
        elif name in NEAR:
            result = f"{explore_near(name)} worlds"
        else:
            result = explore(cases[name], max_worlds=args.worlds)
        elapsed_s = time.perf_counter() - started
        print(f"{name}: {result} in {elapsed_s:.1f} s, peak memory {_peak_mb()} MB", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
