"""Administrative operations: leadership transfer, membership changes and recovery.

A node's position, which starts at 1, is its ID in Raft.

Clients may compare the `error` strings of these responses, so their wording must not change.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from lock_manager.core.raft import Accepted, LogEntry, Member, Rejected, RejectReason, Role
from lock_manager.core.raft.core import RaftCore
from lock_manager.core.raft.tracker import PeerState
from lock_manager.node.member_addresses import MemberDirectory
from lock_manager.node.pending import leadership_lost_error
from lock_manager.node.results import NotLeaderError
from lock_manager.node.token_floor import choose_token_floor
from lock_manager.vendor.nodekit.config.addresses import parse_address
from lock_manager.vendor.nodekit.http.errors import ApiError
from lock_manager.vendor.nodekit.system.tasks import fail_pending

log = logging.getLogger(__name__)

TRANSFER_TIMEOUT_S = 1.5
SLOW_TRANSFER_TIMEOUT_S = 10.0  # For each of the steps of a transfer that wait for a disk.
RECOVER_TIMEOUT_S = 3.0
CHANGE_RETRY_TIMEOUT_S = 2.0
TRANSIENT_REASONS = (RejectReason.IN_PROGRESS, RejectReason.NOT_READY)


class _PendingChange(NamedTuple):
    """A membership change that was proposed in `term` but is not applied yet."""

    term: int
    future: asyncio.Future[None]


class AdminOperations:
    """The implementation of the `/admin` endpoints that act on Raft.

    Args:
        core: The node's Raft core.
        directory: The names and addresses of the members.
        now_ms: The clock that drives the core.
        wake: Schedules the node to carry out the core's effects.
        no_leader_reason: Returns why there is no leader, or an empty string if that is unknown.
        connected_peers: Returns the positions of the peers that are reachable.
        max_silence_ms: How long a peer may have been silent and still count as available.
        last_token: Returns the last fencing token in the node's state.
        highest_known_token: Also considers the snapshot and the entries that are not applied yet.

    Attributes:
        token_floor: The value to which a recovery raises the fencing tokens, or 0. If this node
            wins an election while its last token is lower, it must raise the tokens first.
    """

    def __init__(
        self,
        core: RaftCore,
        directory: MemberDirectory,
        now_ms: Callable[[], int],
        wake: Callable[[], None],
        no_leader_reason: Callable[[], str],
        connected_peers: Callable[[], frozenset[int]],
        *,
        max_silence_ms: int,
        last_token: Callable[[], int],
        highest_known_token: Callable[[], Awaitable[int]],
    ) -> None:
        self._core = core
        self._directory = directory
        self._now_ms = now_ms
        self._wake = wake
        self._no_leader_reason = no_leader_reason
        self._connected_peers = connected_peers
        self._max_silence_ms = max_silence_ms
        self._last_token = last_token
        self._highest_known_token = highest_known_token
        self.token_floor = 0
        self._changes: dict[int, _PendingChange] = {}  # By log index.

    async def transfer(self, target: str | None) -> str:
        """Transfer leadership and return the name of the new leader.

        If `target` is `None`, the most up-to-date voter with free disk space is chosen.

        Raises:
            NotLeaderError: This node is not the leader.
            ApiError: The transfer is not possible (409) or timed out (503).
        """
        self._require_leader()
        candidates = [peer for peer in self._core.progress() if peer.voter]
        if target is not None:
            candidates = [
                peer for peer in candidates if self._directory.name(peer.node_id) == target
            ]
        if not candidates:
            raise ApiError(409, "No such voter to hand leadership to", target=target)
        successor = max(
            candidates,
            key=lambda peer: (
                peer.silent_ms <= self._max_silence_ms and not peer.is_disk_full,
                peer.match_index,
                -peer.silent_ms,
            ),
        )
        return await self.transfer_to(successor.node_id)

    async def transfer_to(self, successor_id: int) -> str:
        """Transfer leadership to the voter at this position. See `transfer`."""
        rejection = self._core.transfer(successor_id, self._now_ms())
        self._wake()
        if rejection is not None:
            raise ApiError(409, "Not possible now", reason=rejection.reason.value)
        await self._wait_until(lambda: not self._core.is_transferring, SLOW_TRANSFER_TIMEOUT_S)
        # Even if the core has aborted the transfer, the successor may be starting its election.
        await self._wait_until(lambda: self._core.role is not Role.LEADER, TRANSFER_TIMEOUT_S)
        await self._wait_until(lambda: self._core.leader_id is not None, SLOW_TRANSFER_TIMEOUT_S)
        if self._core.leader_id != successor_id:
            raise ApiError(503, "Leadership was not handed over in time", definite=False)
        return self._directory.name(successor_id) or str(successor_id)

    async def add(self, name: str, raft_addr: str, http_addr: str) -> int:
        """Add a node as a learner (a non-voting member), and return its position.

        The method returns once the change is committed. The node is promoted to a voter when it has
        caught up with the log.
        """
        self._require_leader()
        configuration = self._core.configuration
        if self._directory.find(configuration, name) is not None:
            raise ApiError(409, "Already a member", id=name)
        for other in configuration.members:
            if self._directory.raft_addr(other) == raft_addr:
                # The links to the two members would keep replacing each other at that address.
                owner = self._directory.display_name(other.node_id)
                detail = f"{raft_addr} belongs to {owner}. Remove that member first"
                raise ApiError(409, "Address in use", detail=detail)
        position = self._directory.free_position(configuration, name, raft_addr)
        member = Member(node_id=position, name=name, raft_addr=raft_addr, http_addr=http_addr)
        await self._commit_change(lambda: self._core.add(member))
        return position

    async def record_addresses(self) -> None:
        """Commit the addresses that only `--peers` contains, for a node that lacks that flag."""
        self._require_leader()
        for member in self._core.configuration.members:
            if not (member.raft_addr and member.http_addr):
                await self._commit_change(partial(self._propose_addresses, member.node_id))

    def _propose_addresses(self, position: int) -> Accepted | Rejected:
        member = self._core.configuration.get(position)
        if member is None:
            return Rejected(RejectReason.UNKNOWN_MEMBER)
        raft_addr, http_addr = self._directory.raft_addr(member), self._directory.http_addr(member)
        if any(not addr or parse_address(addr).is_wildcard for addr in (raft_addr, http_addr)):
            detail = f"{member.name} has no address to connect to. Restart it with --advertise_addr"
            raise ApiError(409, "Not possible now", detail=detail)
        return self._core.update(replace(member, raft_addr=raft_addr, http_addr=http_addr))

    async def remove(self, name: str, *, force: bool = False) -> int:
        """Remove a node, and return its former position once the change is committed.

        Raises:
            ApiError: Status 409, if the remaining voters lack a majority and `force` is false.
        """
        self._require_leader()
        member = self._directory.find(self._core.configuration, name)
        if member is None:
            raise ApiError(409, "Not a member", id=name)
        position = member.node_id

        def propose() -> Accepted | Rejected:
            if not force and (missing := self._missing_majority(position)):
                raise ApiError(
                    409,
                    "Removal would lose the majority",
                    status="majority",
                    nodes=[self._directory.display_name(each) for each in missing],
                    detail="Start or remove the listed nodes first, or force the removal with "
                    "--force or the field `force`",
                )
            return self._core.remove(position)

        if not force:  # A new leader may not have heard from its followers yet.
            await self._wait_until(
                lambda: not self._core.is_leader or not self._missing_majority(position),
                CHANGE_RETRY_TIMEOUT_S,
            )
            self._require_leader()
        await self._commit_change(propose)
        return position

    def _missing_majority(self, removed: int) -> list[int]:
        """Return the unavailable voters if they would block commits without `removed`."""
        voters, connected = self._core.configuration.voters, self._connected_peers()
        unavailable = [
            peer.node_id
            for peer in self._core.progress()
            if peer.node_id in voters - {removed}
            and (
                peer.node_id not in connected
                or peer.silent_ms > self._max_silence_ms
                or peer.state is PeerState.PROBE  # A peer that has lost entries stays in it.
            )
        ]
        return unavailable if removed in voters and 2 * len(unavailable) >= len(voters) - 1 else []

    async def recover(
        self, lost: list[str], min_fencing_token: int | None
    ) -> tuple[list[str], int]:
        """Remove permanently lost nodes without a majority, and raise the fencing tokens.

        Returns:
            The names of the remaining members and a lower bound for all later fencing tokens, once
            this node has become the leader and has committed that bound.

        Raises:
            ApiError: Recovery is not allowed (409), or this node was not elected (503).
        """
        known_token = await self._highest_known_token()
        configuration = self._core.configuration
        lost_members = {name: self._directory.find(configuration, name) for name in lost}
        for name, member in lost_members.items():
            if member is None:
                raise ApiError(409, "Not a member", id=name)
            if member.node_id in self._connected_peers():
                detail = "The node is reachable, so it must not be declared lost"
                raise ApiError(409, "It lives, and has its disk", id=name, detail=detail)
        positions = frozenset(
            member.node_id for member in lost_members.values() if member is not None
        )
        token_floor = choose_token_floor(known_token, min_fencing_token)
        rejection = self._core.force_remove(positions, self._now_ms())
        self._wake()
        if rejection is not None:
            raise ApiError(409, "Not possible now", reason=rejection.reason.value)
        self.token_floor = token_floor
        log.warning("recovering without a majority: an operator declared %s lost", ", ".join(lost))
        if not await self._wait_until(lambda: self._core.role is Role.LEADER, RECOVER_TIMEOUT_S):
            message = "Not elected: another node that is left may know more; ask it"
            raise ApiError(503, message, definite=False)
        # There is no timeout, because the node may first have to restore a large snapshot.
        await self._wait_until(
            lambda: self._last_token() >= token_floor or self._core.role is not Role.LEADER,
            math.inf,
        )
        if self._last_token() < token_floor:
            raise leadership_lost_error(definite=False)
        members = self._core.configuration.members
        return [self._directory.name(member.node_id) or "" for member in members], token_floor + 1

    @staticmethod
    async def _wait_until(condition: Callable[[], bool], timeout_s: float) -> bool:
        """Poll until the condition holds or the timeout expires, and return whether it holds."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while not condition():
            if loop.time() > deadline:
                return False
            await asyncio.sleep(0.01)
        return True

    async def _commit_change(self, propose: Callable[[], Accepted | Rejected]) -> None:
        """Propose a change, retry transient rejections, and wait until it is applied."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + CHANGE_RETRY_TIMEOUT_S
        while isinstance(result := propose(), Rejected):
            self._wake()
            if result.reason not in TRANSIENT_REASONS or loop.time() > deadline:
                raise ApiError(409, "Not possible now", reason=result.reason.value)
            # Wait for the previous change, or a new leader's first entry, to commit.
            await asyncio.sleep(0.02)
            self._require_leader()
        future: asyncio.Future[None] = loop.create_future()
        self._changes[result.last_index] = _PendingChange(result.term, future)
        self._wake()
        await future

    def on_applied(self, entry: LogEntry) -> None:
        """Complete the membership change that was proposed at this entry's index, if any."""
        change = self._changes.pop(entry.index, None)
        if change is not None and not change.future.done():
            if change.term == entry.term:
                change.future.set_result(None)
            else:
                change.future.set_exception(self.not_leader_error())

    def on_self_removed(self, index: int) -> None:
        """Complete the change that removed this leader.

        The leader steps down as soon as its removal is committed, so it never applies that entry.
        """
        change = self._changes.pop(index, None)
        if change is not None and not change.future.done():
            change.future.set_result(None)

    def on_leadership_lost(self) -> None:
        """Fail all pending membership changes. Their outcome is unknown."""
        error = leadership_lost_error(definite=False)
        fail_pending((change.future for change in self._changes.values()), error)
        self._changes.clear()

    def _require_leader(self) -> None:
        if self._core.role is not Role.LEADER:
            raise self.not_leader_error()

    def not_leader_error(self) -> NotLeaderError:
        """Build the error that redirects a client to the current leader.

        If this node is still the leader, it is shutting down, so the error names no leader.
        """
        if self._core.role is Role.LEADER:
            return NotLeaderError(None, None)
        leader_id, leader = self._directory.leader(self._core.configuration, self._core.leader_id)
        return NotLeaderError(leader_id, leader, "" if leader else self._no_leader_reason())
