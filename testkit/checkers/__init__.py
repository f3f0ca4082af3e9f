"""Consistency checkers for histories. Each is tested with histories that it must reject."""

from testkit.checkers import linearizable, locks, sets, total_queue
from testkit.checkers.verdict import Verdict

__all__ = ["Verdict", "linearizable", "locks", "sets", "total_queue"]
