"""Consistency checkers for histories, which are records of client operations and their outcomes.

Each checker is tested with invalid histories that it must reject.
"""

from testkit.checkers import linearizable, locks, sets, total_queue
from testkit.checkers.verdict import Verdict

__all__ = ["Verdict", "linearizable", "locks", "sets", "total_queue"]
