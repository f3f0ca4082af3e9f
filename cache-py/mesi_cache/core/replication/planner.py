"""The rules that decide which view should follow the current one.

`core/view.py` defines the terms. A proposal may be chosen long after it was made, so each rule
relies for safety only on facts that stay true for as long as the current view lasts.

The last holder of a key is never replaced, because an earlier holder may have an overwritten value.
If a view makes a damaged member the only holder, that member exits. If both holders fail in the
same view, as in a restart of the whole cluster, the first in this ranking keeps the key:

1. Running members whose log is complete.
2. Running members whose log has lost its unsynced end in what may have been a power failure. The
   smallest loss comes first.
3. Members that are down. Their keys wait for them.
4. Members whose log has lost its end without such an explanation, or whose data was salvaged. The
   smallest loss comes first.
5. Members that are waiting because of their directories.
6. Members that have no data.

Within a rank, the member with the latest logged write comes first. That also reveals a snapshot of
a disk that is too recent for the peers' recorded positions.
"""

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from mesi_cache.core.members import Members
from mesi_cache.core.replication_messages import CopyStage, Heartbeat, Withdrawal
from mesi_cache.core.view import COPIES, MIN_MEMBERS, View
from mesi_cache.core.view_state import UNKNOWN_LOSS

type Statuses = Mapping[
    str, Heartbeat
]  # The latest heartbeat of each live member, including this one.


def is_stable(members: Members, view: View, statuses: Statuses) -> bool:
    """Return whether all members run as a settled view lists them. `plan_view` then has no plan."""
    staying = {
        name: status.incarnation
        for name, status in statuses.items()
        if status.copies == COPIES and not status.is_leaving
    }
    return view.is_settled and len(staying) == len(members.names) and staying == view.running


def plan_view(
    members: Members, view: View, statuses: Statuses, waiting: Collection[str] = ()
) -> View | None:
    """Return the view that should follow `view`, or None if no change is needed or possible.

    `waiting` are the members that send no heartbeats, because they cannot use their directories.
    """
    if not view.number:
        return _plan_first_view(members, view, statuses)
    majority = len(members.names) // 2 + 1
    for name in {*members.names} - {*statuses}:
        if sum(name in status.silent for status in statuses.values()) < majority:
            return None  # The member may still be running.
    running = {name: status.incarnation for name, status in sorted(statuses.items())}
    leaving = [name for name, status in sorted(statuses.items()) if status.is_leaving]
    # When the whole cluster stops, a handover would only leave keys with a single holder.
    stopping = [name for name in leaving if not statuses[name].withdrawal]
    is_majority_staying = len(running) - len(stopping) >= majority
    damaged = {name for name in leaving if statuses[name].withdrawal is Withdrawal.DAMAGE}
    for name in leaving:
        # A damaged member cannot replace another holder, so both keep their intact rows.
        is_replaceable = name not in view.homes or damaged.isdisjoint({*view.homes} - {name})
        may_leave = (is_majority_staying and is_replaceable) or name not in view.running
        if may_leave and len(running) > majority and _can_spare(view, running, name):
            del running[name]
    if running != view.running:
        return _with_running(view, running, statuses, waiting)
    if view.can_copy:
        return _plan_settled_view(view, statuses)
    if view.is_settled and all(status.copies == 1 for status in statuses.values()):
        return plan_last_view(members, view, statuses, members.completed())
    return None


def plan_last_view(
    members: Members, view: View, statuses: Statuses, successor: Members
) -> View | None:
    """Return the view that ends replication and switches to `successor`, or None if it must wait.

    A membership change starts from one copy of each key, at the home that the member list assigns.
    Every member that is not lost must therefore have all of its keys, and use the current view.
    """
    for name in {*members.names} - {*successor.lost}:
        status = statuses.get(name)
        if (
            status is None
            or name not in view.intact
            or (status.view_number, status.incarnation) != (view.number, view.running.get(name))
        ):
            return None
    return replace(view, number=view.number + 1, successor=successor)


def _plan_first_view(members: Members, view: View, statuses: Statuses) -> View | None:
    """Start to create backups once every member is running and configured for them."""
    if members.previous or len(members.names) < MIN_MEMBERS or len(statuses) < len(members.names):
        return None
    if any(status.copies != COPIES or status.is_leaving for status in statuses.values()):
        return None
    running = {name: status.incarnation for name, status in sorted(statuses.items())}
    return replace(view, number=1, running=running)


def _can_spare(view: View, running: Mapping[str, int], name: str) -> bool:
    """Return whether member `name` can stop without taking the only copy of a key with it."""
    if running[name] != view.running.get(name) or name not in view.homes:
        return True
    if not view.has_backups or view.failed:
        return False
    return all(running.get(other) == view.running[other] for other in view.base)


def _with_running(
    view: View, running: dict[str, int], statuses: Statuses, waiting: Collection[str]
) -> View:
    """Return the next view, in which the members that have stopped or restarted count as failed.

    Even a member that restarted with its disk intact has failed. It may have logged writes that
    its backups never received, or lost the end of its log.
    """
    number = view.number + 1
    if not view.has_backups:
        return replace(view, number=number, running=running)  # No key has another home to go to.

    def reliability(name: str) -> tuple[int, float, int]:
        """Rank a failed member. If both holders of a key fail, the higher rank keeps the key."""
        status = statuses.get(name)
        if status is None:
            return (0, -2 * UNKNOWN_LOSS, 0) if name in waiting else (1, 0, 0)
        # An old snapshot looks intact, but the other holder has logged a later write.
        if status.may_lack_writes:
            return 0, -(status.lost_log_bytes or float("inf")), status.last_write_us
        return 2, -status.lost_log_bytes, status.last_write_us

    newly_failed = [name for name in view.intact if running.get(name) != view.running[name]]
    reordered = iter(sorted((name for name in view.failed if name in view.tied), key=reliability))
    earlier = [next(reordered) if name in view.tied else name for name in view.failed]
    failed = (*earlier, *sorted(newly_failed, key=reliability))
    absent = tuple(name for name in view.tied or newly_failed if name not in running)
    # A returning member that ranks between two absent ones fixes their order.
    places = sorted(map(failed.index, absent))
    tied = absent if len(absent) > 1 and places[-1] - places[0] < len(absent) else ()
    # A failed member can still be a home. The copies that it granted before a restart must expire.
    term = number if newly_failed or len(failed) > 1 else view.term
    return replace(view, number=number, term=term, failed=failed, running=running, tied=tied)


def _plan_settled_view(view: View, statuses: Statuses) -> View | None:
    """Make the learners holders once every home has reported that they have its keys."""
    needed = CopyStage.DRAINED if view.settling_moves_homes else CopyStage.COPIED
    for name in view.homes:
        if statuses[name].view_number != view.number or statuses[name].stage < needed:
            return None
    number = view.number + 1
    term = number if view.settling_moves_homes else view.term
    return View(number, term, tuple(sorted(view.running)), COPIES, (), view.running)
