"""The admission of a node that was started with `--join=ADDR`, on that node and on the members.

Such a node has no `--peers`. The leader assigns its position, which its store then records. The
members' addresses reach the node through the Raft configuration.

The leader commits those addresses first. As a later leader, the new node could otherwise not reach
a member that has lost its disk.
"""

import asyncio
import logging
import ssl
from collections.abc import Callable

from lock_manager.config import Config
from lock_manager.core.raft.core import RaftCore
from lock_manager.node.admin import AdminOperations
from lock_manager.node.member_addresses import MemberDirectory
from lock_manager.node.results import NotLeaderError
from lock_manager.transport.joining import JoinRequest, JoinResponse, send_join_request
from lock_manager.vendor.nodekit.config.addresses import parse_advertised_address
from lock_manager.vendor.nodekit.config.settings import node_name
from lock_manager.vendor.nodekit.http.errors import ApiError

log = logging.getLogger(__name__)

JOIN_RETRY_S = 0.5


async def request_position(
    config: Config, client_ssl: ssl.SSLContext | None, on_rejected: Callable[[str], None]
) -> int:
    """Request admission until a member grants it, and return this node's position."""
    reasons: dict[str, str] = {}
    while True:
        for addr in map(str, config.join_addrs):
            response = await send_join_request(config, addr, client_ssl)
            if response.leader_addr:
                response = await send_join_request(config, response.leader_addr, client_ssl)
            if response.position:
                log.info("admitted through %s at position %d", addr, response.position)
                return response.position
            if reasons.get(addr) != response.reason:
                reasons[addr] = response.reason
                log.warning("cannot join through %s yet: %s", addr, response.reason)
                on_rejected("; ".join(f"{each}: {reason}" for each, reason in reasons.items()))
        await asyncio.sleep(JOIN_RETRY_S)


class Admission:
    """A member's handling of join requests."""

    def __init__(self, core: RaftCore, directory: MemberDirectory, admin: AdminOperations) -> None:
        self._core = core
        self._directory = directory
        self._admin = admin
        # A repeated request must not find the uncommitted entry of the previous one.
        self._lock = asyncio.Lock()

    async def admit(self, request: JoinRequest) -> JoinResponse:
        """Return the sender's position, after adding it if it is new."""
        try:
            node_name(request.node_id)
            parse_advertised_address(request.raft_addr)
            parse_advertised_address(request.http_addr)
            async with self._lock:
                return await self._admit(request)
        except NotLeaderError:
            return JoinResponse(reason="the cluster has no leader")
        except ApiError as error:
            return JoinResponse(reason=str(error.details.get("detail", error)))
        except ValueError as error:
            return JoinResponse(reason=str(error))

    async def _admit(self, request: JoinRequest) -> JoinResponse:
        core, directory = self._core, self._directory
        if not core.is_leader and (leader := core.configuration.get(core.leader_id or 0)):
            leader_addr = directory.raft_addr(leader)
            return JoinResponse(reason="the leader has changed", leader_addr=leader_addr)
        member = directory.find(core.configuration, request.node_id)
        if member is not None and (addr := directory.raft_addr(member)) != request.raft_addr:
            return JoinResponse(
                reason=f"the member at {addr} also has the ID {request.node_id}. Remove that "
                "member, or choose another --id"
            )
        if member is not None and member.store_id and not core.is_leader:
            # The member has lost its disk. After a salvage, the election waits for that member.
            return JoinResponse(member.node_id)
        await self._admin.record_addresses()
        if member is not None:
            return JoinResponse(member.node_id)
        position = await self._admin.add(request.node_id, request.raft_addr, request.http_addr)
        return JoinResponse(position)
