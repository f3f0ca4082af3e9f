"""Run the model checker and print the number of states that each case reaches.

Usage: python run.py [NAME...] [--worlds N] [--deviations N] [--all]
"""

from __future__ import annotations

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
    parser = argparse.ArgumentParser(description=__doc__)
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
