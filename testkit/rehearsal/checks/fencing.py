"""The checks that scheduled jobs do not overlap, and that fencing tokens only increase."""

import itertools
from collections.abc import Iterable, Sequence

from testkit.history import Operation
from testkit.rehearsal.checks.outages import Interval
from testkit.rehearsal.shop.database import Job


def check_jobs(jobs: Sequence[Job], split_leadership: Sequence[Interval]) -> None:
    """Require that one scheduler ran at a time, and that the accepted jobs never overlap.

    The database's fencing would hide a second scheduler. A rejected job is therefore a violation
    too, except in the periods of `split_leadership`.
    """
    owners: dict[int, int] = {}
    for job in jobs:
        assert owners.setdefault(job.token, job.pid) == job.pid, (
            f"two schedulers had the token of {job}"
        )
        assert job.is_accepted or Interval(job.start_s, job.end_s).overlaps(split_leadership), (
            f"a scheduler used an outdated token in {job}"
        )
    for earlier, later in itertools.pairwise(job for job in jobs if job.is_accepted):
        assert earlier.end_s <= later.start_s, f"{earlier} overlaps {later}"


def find_gaps(jobs: Sequence[Job]) -> list[Interval]:
    """Return the periods between the accepted jobs."""
    pairs = itertools.pairwise(job for job in jobs if job.is_accepted)
    return [Interval(earlier.end_s, later.start_s) for earlier, later in pairs]


def check_tokens(acquires: Iterable[Operation]) -> None:
    """Require that each client's successive grants have increasing tokens."""
    latest: dict[str, Operation] = {}
    for acquire in acquires:
        if acquire.status == "ok":
            if previous := latest.get(acquire.process):
                assert previous.result < acquire.result, (
                    f"the token did not increase: {previous}, {acquire}"
                )
            latest[acquire.process] = acquire
