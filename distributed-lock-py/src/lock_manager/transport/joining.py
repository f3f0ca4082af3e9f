"""The exchange in which a node with `--join=ADDR` obtains its position from a member.

The request is the handshake of a short-lived peer link, and the response is the link's only
message. Both sides therefore prove that they have the cluster secret without sending it.
"""

import asyncio
import logging
import ssl
from collections.abc import Awaitable, Callable

import msgspec

from lock_manager.config import Config
from lock_manager.vendor.nodekit.peers.connections import PeerLinks
from lock_manager.vendor.nodekit.peers.handshake import UpgradeError
from lock_manager.vendor.nodekit.peers.link import Link
from lock_manager.vendor.nodekit.system.tasks import BackgroundTasks

log = logging.getLogger(__name__)

JOIN_PATH = "/raft/join"
JOIN_TIMEOUT_S = 30.0  # The leader may have to commit several entries.
_SERVICE = "lock_manager"
_NO_JOIN_ROUTE = "this port admits no nodes. Name a lock manager by its address in --peers"


class JoinRequest(msgspec.Struct, frozen=True):
    """The `--id` and the advertised addresses of a node."""

    node_id: str
    raft_addr: str
    http_addr: str


class JoinResponse(msgspec.Struct, frozen=True):
    """The result of a `JoinRequest`."""

    position: int = 0  # 0 unless the node is a member now.
    reason: str = ""  # Why the node was not admitted.
    leader_addr: str = ""  # The Raft address at which to repeat the request, if any.


type JoinLink = Link[JoinRequest | None, JoinRequest, JoinResponse]
type JoinLinks = PeerLinks[JoinRequest | None, JoinRequest, JoinResponse]


def _describe_node(config: Config) -> JoinRequest:
    return JoinRequest(config.node_id, str(config.public_raft_addr), str(config.public_http_addr))


async def send_join_request(
    config: Config, member_addr: str, client_ssl: ssl.SSLContext | None
) -> JoinResponse:
    """Request admission from one member. A failed connection is returned as a rejection."""
    if config.cluster_secret is not None and config.cluster_secret.file is not None:
        config.cluster_secret.file.poll(settle=False)  # This link is too short-lived to do so.
    responses: asyncio.Queue[JoinResponse] = asyncio.Queue()

    def fail(reason: str) -> None:
        responses.put_nowait(JoinResponse(reason=reason))

    async def diagnose(_url: str, error: Exception) -> None:
        if isinstance(error, UpgradeError) and not error.is_other_service:
            fail(_NO_JOIN_ROUTE)

    links: JoinLinks = PeerLinks(
        _SERVICE,
        _describe_node(config),
        path=JOIN_PATH,
        message_type=JoinResponse,
        key_of=lambda request: request,
        admit=lambda *_: None,
        on_batch=lambda _, messages: responses.put_nowait(messages[0]),
        on_down=lambda _: fail("connection lost"),
        on_connect_failed=lambda _, failure: fail(failure.text),
        secret=config.cluster_secret,
        client_ssl=client_ssl,
        diagnose=diagnose,
    )
    links.connect({None: f"{config.scheme}://{member_addr}"})
    try:
        async with asyncio.timeout(JOIN_TIMEOUT_S):
            return await responses.get()
    except TimeoutError:
        return JoinResponse(reason="timed out")
    finally:
        await links.stop()


class JoinListener:
    """A member's side of the exchange.

    Attributes:
        accept: The handler for `JOIN_PATH`.
    """

    def __init__(
        self, config: Config, admit: Callable[[JoinRequest], Awaitable[JoinResponse]]
    ) -> None:
        self._admit = admit
        self._tasks = BackgroundTasks(lambda error: log.error("a join failed", exc_info=error))
        self._links: JoinLinks = PeerLinks(
            _SERVICE,
            _describe_node(config),
            path=JOIN_PATH,
            message_type=JoinResponse,
            key_of=lambda request: request,
            admit=lambda *_: None,
            on_batch=lambda *_: None,
            on_up=self._on_request,
            secret=config.cluster_secret,
        )
        self.accept = self._links.accept

    async def stop(self) -> None:
        """Abandon the requests in flight, which their senders repeat."""
        self._tasks.cancel_all()
        await self._links.stop()

    def _on_request(self, link: JoinLink) -> None:
        self._tasks.spawn(self._respond(link))

    async def _respond(self, link: JoinLink) -> None:
        link.send(await self._admit(link.hello))
