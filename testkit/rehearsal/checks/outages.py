"""The check that no outage lasts longer than the manuals state.

Two kinds of time do not count toward an outage. One is the downtime that a procedure requires, such
as a restore, which ends when the nodes are ready. The other is a stall, in which the overloaded
machine delayed the rehearsal's own timer by more than 0.1 s.
"""

import asyncio
import math
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from testkit.fault_table.outages import Attempt
from testkit.rehearsal.timeline import format_time

FAILOVER_S: Final = 3.0  # From each service's guarantees.md.
PROXY_FAILOVER_S: Final = 10.0  # From deploy/proxies.md.
# The manuals give no figure. Restarting nodes and running a few commands takes far less than this.
DOWNTIME_S: Final = 45.0
STALL_S: Final = 0.1  # A timer that is later than this shows that the machine is overloaded.


class Interval(NamedTuple):
    """A period on the monotonic clock."""

    start_s: float
    end_s: float

    def overlaps(self, others: Iterable[Interval]) -> bool:
        """Return whether this period shares a moment with any of the others."""
        return any(other.start_s <= self.end_s and self.start_s <= other.end_s for other in others)

    def duration_without(self, others: Iterable[Interval]) -> float:
        """Return the seconds of this period that none of the others covers."""
        total_s, position_s = 0.0, self.start_s
        for other in [*sorted(others), Interval(math.inf, math.inf)]:
            total_s += max(0.0, min(other.start_s, self.end_s) - position_s)
            position_s = max(position_s, other.end_s)
        return total_s


async def record_stalls(stalls: list[Interval]) -> None:
    """Record the periods in which this process could not run, until the task is canceled."""
    while True:
        due_s = time.monotonic() + STALL_S / 2
        await asyncio.sleep(STALL_S / 2)
        if time.monotonic() - due_s > STALL_S:
            stalls.append(Interval(due_s, time.monotonic()))


def find_outages(attempts: Iterable[Attempt]) -> Iterator[Interval]:
    """Yield each period of failed or slow attempts. A slow success is the end of its outage."""
    outage: Interval | None = None
    for attempt in attempts:
        if not attempt.is_good:
            outage = Interval((outage or attempt).start_s, attempt.end_s)
        if outage and not attempt.error:
            yield outage
            outage = None
    if outage:
        yield outage


def check_downtimes(
    name: str, limits_s: Mapping[Interval, float], stalls: Sequence[Interval]
) -> float:
    """Require that each downtime is within its own limit, apart from stalls. Return the longest."""
    for downtime, limit_s in limits_s.items():
        duration_s = downtime.duration_without(stalls)
        assert duration_s <= limit_s, (
            f"{name} was down for {duration_s:.1f} s until {format_time(downtime.end_s)}, but its "
            f"procedure explains at most {limit_s:g} s."
        )
    return max((end_s - start_s for start_s, end_s in limits_s), default=0.0)


def check(
    name: str,
    outages: Iterable[Interval],
    limit_s: float,
    downtimes: Sequence[Interval],
    stalls: Sequence[Interval],
) -> float:
    """Require that each outage is within the limit, apart from downtimes and stalls.

    Returns:
        The longest outage outside the downtimes. It includes stalls, so it can exceed the limit.
    """
    longest_s = 0.0
    for outage in outages:
        duration_s = outage.duration_without(downtimes)
        unexplained_s = outage.duration_without([*downtimes, *stalls])
        assert unexplained_s <= limit_s, (
            f"{name} was unavailable for {duration_s:.1f} s until {format_time(outage.end_s)}, but "
            f"the documented limit is {limit_s:g} s. The machine stalled for "
            f"{duration_s - unexplained_s:.1f} s of that time."
        )
        longest_s = max(longest_s, duration_s)
    return longest_s
