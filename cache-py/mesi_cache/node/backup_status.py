"""The state of the backups as one node knows it, for `/members`, `/readyz` and the dashboard.

`core/view.py` defines the terms.
"""

from collections.abc import Collection

from mesi_cache.core.machine import Machine
from mesi_cache.core.replication.controller import NO_MAJORITY
from mesi_cache.core.view import COPIES, MIN_MEMBERS
from mesi_cache.node.cluster_responses import Backups, ClusterState, Member, MemberState

STARTUP_COPY_WAIT_MS = 5_000
_ALL_KEYS_SERVED = "the other members serve all keys"
_COPYING = "keys are being copied: do not stop another member yet"
_PAGES_COPIED = "pages of keys copied"
# The endings of the texts that an ordinary restart causes in `/readyz`.
RESTART_EFFECTS = (_ALL_KEYS_SERVED, _COPYING, _PAGES_COPIED)


def cluster_state(machine: Machine, now_ms: float) -> ClusterState:
    """Return the state of the cluster's backups."""
    replication = machine.replication
    view = replication.view
    if not view.number or replication.is_retired:
        return "unknown" if replication.may_have_missed_views else "off"
    if now_ms >= replication.lease_until_ms:
        return "unknown"
    if damaged := replication.damaged_homes(now_ms):
        return "copying" if view.is_settled and len(damaged) == 1 else "incomplete"
    if view.is_settled:
        return "in_sync" if replication.is_in_view else "copying"
    return "copying" if view.can_copy else "incomplete"


def describe(machine: Machine, now_ms: float) -> Backups:
    """Return the `backups` field of `GET /members`."""
    view = machine.replication.view
    return Backups(state=cluster_state(machine, now_ms), view=view.number, copies=view.copies)


def describe_member(machine: Machine, name: str, url: str, *, connected: bool) -> Member:
    """Return the entry of a member in `GET /members`."""
    replication = machine.replication
    view = replication.view
    state: MemberState | None
    if not view.number:
        state = None
    elif name == machine.settings.me and not replication.is_in_view:
        state = "down" if replication.is_leaving else "catching_up"
    elif name not in view.running:
        state = "down"
    else:
        state = "in_sync" if name in view.intact else "catching_up"
    return Member(
        id=machine.names.get(name),
        url=url,
        connected=connected,
        name=name,
        serving=name in view.intact,
        state=state,
    )


def not_ready_reason(
    machine: Machine, now_ms: float, started_ms: float, stopped_peers: Collection[str]
) -> str | None:
    """Return why this node cannot serve, or has not finished starting."""
    replication = machine.replication
    if replication.is_leaving:
        return "This node is stopping"
    if _is_early_starter(machine, stopped_peers):
        return None
    if cluster_state(machine, now_ms) == "unknown":
        is_isolated = NO_MAJORITY in replication.refusals(now_ms).values()
        return NO_MAJORITY if is_isolated else "Waiting for a lease from the other members"
    if _is_catching_up(machine, now_ms, started_ms):
        pages = replication.copy.pages_stored
        return f"Catching up with the other members: {pages} {_PAGES_COPIED}"
    return None


def _is_early_starter(machine: Machine, stopped_peers: Collection[str]) -> bool:
    """Return whether this looks like a new cluster in which no majority has started yet.

    Such a node serves no key, but it counts as ready. A script that waits for each node before
    it starts the next one would otherwise wait forever.
    """
    replication, names = machine.replication, machine.membership.members.names
    return (
        replication.awaits_first_majority
        and len({*names} - {*stopped_peers}) <= len(names) // 2
        and not any(status.view_number for status in replication.detector.heartbeats.values())
    )


def _is_catching_up(machine: Machine, now_ms: float, started_ms: float) -> bool:
    """Return whether this node is waiting for keys, so that no other node should stop yet.

    A node that is a home counts as ready even while keys are copied, except right after its
    start. Otherwise a long copy would take all nodes out of a load balancer together.
    """
    replication = machine.replication
    view = replication.view
    if view.number and not replication.is_retired:
        is_home = machine.settings.me in view.homes
        if not replication.is_in_view or (view.can_copy and not is_home):
            return True
    is_starting = now_ms < started_ms + STARTUP_COPY_WAIT_MS
    return is_starting and (view.can_copy or replication.expects_first_view(now_ms))


def list_warnings(machine: Machine, now_ms: float, configured_copies: int | None) -> list[str]:
    """Return the ways in which the backups differ from what the operator expects."""
    state = cluster_state(machine, now_ms)
    replication, members = machine.replication, machine.membership.members
    view, warnings = replication.view, list[str]()
    down = [name for name in members.names if name not in view.running]
    if view.number and state != "unknown" and down:
        effect = (
            "some keys are unavailable or have no backup until a member returns"
            if state == "incomplete"
            else _ALL_KEYS_SERVED
        )
        verb = "is" if len(down) == 1 else "are"
        warnings.append(f"{machine.format_ids(down)} {verb} down: {effect}")
    if replication.awaits_first_majority:
        warnings.append("no key is served until a majority of the members has started")
    if state == "copying":
        warnings.append(_COPYING)
    heartbeats = replication.detector.live_heartbeats(now_ms)
    own_copies = machine.settings.copies
    differing = [name for name, status in heartbeats.items() if status.copies != own_copies]
    if len(members.names) < MIN_MEMBERS:
        if configured_copies == COPIES:
            warnings.append(f"keys have no backups: that needs {MIN_MEMBERS} members")
    elif differing:
        warnings.append(
            f"--copies differs on {machine.format_ids(differing)}: the cluster keeps "
            f"{view.copies} of each key until all members agree"
        )
    elif state == "off" and own_copies == COPIES and not members.previous:
        absent = {*members.names} - {*heartbeats, machine.settings.me}
        if absent:
            warnings.append(f"keys have no backups yet: waiting for {machine.format_ids(absent)}")
    return warnings


def describe_unavailable_homes(
    machine: Machine, now_ms: float, connected: Collection[str]
) -> list[str]:
    """Describe the other homes that cannot serve, if no view lists them as down."""
    replication, me = machine.replication, machine.settings.me
    impaired = {**replication.waiting_members, **machine.held_members}
    causes = [cause for name, cause in impaired.items() if name in replication.view.homes]
    if cluster_state(machine, now_ms) == "off" and not machine.membership.members.previous:
        down = {*replication.view.homes} - {*connected, *impaired, me}
        causes += [f"{machine.id_of(name)} is down" for name in sorted(down)]
    return [f"{cause}: some keys are unavailable" for cause in causes]
