"""Waiting for a node's addition or removal.

Each step is derived from the cluster's current membership. A command can therefore be interrupted
at any point, and running it again continues the wait.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from ...client import admin_client
from ...config.addresses import Address
from .. import commands
from .adapter import Adapter, Member, Membership, MemberState

POLL_INTERVAL_S = 0.25
MAX_OUTAGE_S = 15.0  # How long the cluster may be unavailable after its first response.

type Node = Address | str  # A node's address or ID, from the command line.
type Report = Callable[[str], None]


class ChangeError(Exception):
    """A change cannot be made."""

    def __init__(self, message: str, exit_code: int = 1) -> None:
        super().__init__(message)
        self.exit_code = exit_code


async def add(adapter: Adapter, node: Node, report: Report) -> list[Member]:
    """Wait until a node is a full member, and return it.

    The node requests admission itself. A mistyped address therefore never enters the cluster, where
    it would block other changes or count toward a quorum.
    """

    async def find_obstacle(membership: Membership) -> str:
        if (member := _find(adapter, membership, node)) is None:
            return await _describe_outsider(node, membership)
        if not member.connected:
            return f"waiting for {member.name}, which is not connected"
        is_complete = member.state is MemberState.MEMBER
        return membership.activity or ("" if is_complete else adapter.describe_progress(member))

    membership = await _poll(adapter, await adapter.fetch(), find_obstacle, report)
    return list(filter(None, [_find(adapter, membership, node)]))


async def remove(
    adapter: Adapter, nodes: Sequence[Node], report: Report, *, is_lost: bool, missing_ok: bool
) -> list[Member]:
    """Remove nodes, wait until the cluster no longer needs them, and return them."""
    initial = await adapter.fetch()
    targets: dict[str, Member] = {}
    for node in nodes:
        if (member := _find(adapter, initial, node)) is not None:
            targets[member.addr] = member
        elif missing_ok:
            report(f"{node} is not a member")
        else:
            names = ", ".join(f"{each.name} ({each.addr})" for each in initial.members)
            raise ChangeError(f"Not a member: {node}. The members are {names}")
    if len(targets) == len(initial.members):
        raise ChangeError("the last member cannot be removed")
    # The node in --url may be the one that leaves. The token must not be sent with another scheme.
    if adapter.urls[0].startswith(f"{initial.scheme}:"):
        urls = [f"{initial.scheme}://{each.addr}" for each in initial.members if each.connected]
        adapter.urls = list(dict.fromkeys([*adapter.urls, *urls]))
    accepted_addrs: set[str] = set()
    # A request without a definite response, by the number of nodes that were pending before it. A
    # second copy could succeed while the first still waits, which could then remove a node that
    # has joined again. Only a smaller number shows that the request has taken effect.
    unanswered: dict[int, admin_client.OutcomeUnknownError] = {}

    async def advance(membership: Membership) -> str:
        remaining = [each for each in membership.members if each.addr in targets]
        pending = [
            each
            for each in remaining
            if each.addr not in accepted_addrs
            and (is_lost or each.state is not MemberState.LEAVING)
        ]
        if is_lost and (running := [each for each in pending if each.connected]):
            raise ChangeError(f"{_join_names(running)} is still connected: stop it, or omit --lost")
        if len(pending) in unanswered:
            raise unanswered[len(pending)]
        unanswered.clear()
        try:
            if pending:
                accepted_addrs.update(
                    each.addr for each in await adapter.remove(pending, is_lost=is_lost)
                )
        except admin_client.OutcomeUnknownError as error:
            unanswered[len(pending)] = error
            raise
        except admin_client.RejectedError as error:
            if not adapter.is_transient(error):
                raise ChangeError(
                    f"request rejected: {adapter.describe_rejection(error)}"
                ) from None
            return f"waiting to remove {_join_names(pending)}: {membership.activity or error}"
        return membership.activity or (f"removing {_join_names(remaining)}" if remaining else "")

    try:
        await _poll(adapter, initial, advance, report)
    except admin_client.UnavailableError as error:
        raise next(iter(unanswered.values()), error) from None
    return list(targets.values())


async def _poll(
    adapter: Adapter,
    initial: Membership,
    step: Callable[[Membership], Awaitable[str]],
    report: Report,
) -> Membership:
    """Call `step` with the current membership and report its result, until that is empty."""
    loop = asyncio.get_running_loop()
    membership: Membership | None = initial
    available_at_s = loop.time()
    while True:
        try:
            membership = membership or await adapter.fetch()
            if not (status := await step(membership)):
                return membership
            available_at_s = loop.time()
        except admin_client.UnavailableError as error:
            if loop.time() - available_at_s > MAX_OUTAGE_S:
                raise
            status = f"waiting for the cluster: {error}"
        report(status)
        membership = None
        await asyncio.sleep(POLL_INTERVAL_S)


def _find(adapter: Adapter, membership: Membership, node: Node) -> Member | None:
    if isinstance(node, Address) and node.scheme not in ("", membership.scheme):
        raise ChangeError(
            f"{node.scheme}://{node} has the wrong scheme: the members use {membership.scheme}", 2
        )
    matches = [
        each for each in membership.members if str(node) in (each.id, *adapter.addresses(each))
    ]
    if len(matches) > 1:
        raise ChangeError(f"{node} matches several members: see `members list`", 2)
    return matches[0] if matches else None


async def _describe_outsider(node: Node, membership: Membership) -> str:
    """Return why a node is not a member yet, according to that node if it has an address."""
    addresses = ",".join(each.addr for each in membership.members)
    advice = f"waiting for {node} to join. It needs an empty directory and --join={addresses}"
    if not isinstance(node, Address):
        return advice
    reason = await admin_client.not_ready_reason(
        f"{membership.scheme}://{node}", commands.tls_context()
    )
    return f"{advice} ({reason or 'it runs in another cluster, or advertises another address'})"


def _join_names(members: Sequence[Member]) -> str:
    return ", ".join(each.name for each in members)
