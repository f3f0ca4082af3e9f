"""How a starting node determines its position in the ring.

A node that finds `ring.json` in its data directory uses the stored ring, which overrides `--peers`
and `--join`.

Otherwise, a node with `--join` sends `POST /peer/join` to the listed members until one of them
admits it and assigns it a new position.

Otherwise, the node is one of the initial members, and its position is its index in `--peers`.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import logging
import ssl
from collections.abc import Awaitable, Callable
from pathlib import Path

import aiohttp
import msgspec

from message_queue.config import Config
from message_queue.core.messages import Membership, Position
from message_queue.core.operations import Answer
from message_queue.core.placement.membership import departed, founding
from message_queue.core.replication import plausible_ring
from message_queue.storage.data_dir import Identity
from message_queue.transport.peers import SECRET_HEADER
from message_queue.vendor.nodekit.config.settings import ConfigError
from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.http.request import Request
from message_queue.vendor.nodekit.http.routes import Route
from message_queue.vendor.nodekit.system.data_dir import stored_identity
from message_queue.vendor.nodekit.system.files import write_durably

log = logging.getLogger(__name__)

JOIN_PATH = "/peer/join"
ASK_AGAIN_S = 0.5
ASK_WITHIN_S = 5.0
MAX_ANSWER_BYTES = 1 << 20


class Place(msgspec.Struct, frozen=True):
    """A node's position, the latest ring that it knows, and the fingerprint of its cluster."""

    position: Position
    cluster: str
    ring: Membership


class JoinRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /peer/join`.

    A new node omits `position` to request admission. An existing member sends its `position` to
    announce its current address.
    """

    id: str
    addr: str
    position: int = -1


_place = msgspec.json.Decoder(Place)
_request = msgspec.json.Decoder(JoinRequest)


def fingerprint(config: Config) -> str:
    """Return a hash of the settings that determine where data is placed.

    The hash identifies the cluster, because initial members with different settings would place
    data on different nodes. It excludes addresses, which are only used for connecting and may
    differ from node to node.
    """
    copies = min(config.replication_factor, len(config.peers))
    facts = f"{len(config.peers)} {copies} {config.virtual_nodes}"
    return hashlib.blake2b(facts.encode(), digest_size=8).hexdigest()


def place_at_start(config: Config) -> Place | None:
    """Return this node's position and ring, from its data directory or its flags.

    Returns:
        The assignment, or None if the node must first be admitted by a member.

    Raises:
        ConfigError: The stored state is unreadable, or the node has left the cluster.
    """
    stored = stored_identity(config.data_dir, Identity)
    ring = read_ring(config.data_dir) if stored is not None else None
    if stored is not None and ring is not None:
        if departed(ring, stored.position):
            raise ConfigError(
                f"{config.data_dir}: this node has left the cluster; start with an empty "
                "--dataDir and --join"
            )
        return Place(stored.position, stored.cluster, ring)
    if config.join:
        return None
    ring = founding(
        tuple(str(peer) for peer in config.peers),
        config.virtual_nodes,
        config.replication_factor,
        (config.position, config.node_id),
    )
    return Place(config.position, fingerprint(config), ring)


def identity(config: Config, place: Place) -> Identity:
    """Return the identity that the data directory is bound to."""
    return Identity("queue", config.node_id, place.position, place.cluster)


def read_ring(data_dir: Path) -> Membership | None:
    """Return the stored ring, or None if the ring has never changed.

    Raises:
        ConfigError: The file is unreadable or invalid.
    """
    path = data_dir / "ring.json"
    try:
        ring = msgspec.json.decode(path.read_bytes(), type=Membership)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (msgspec.MsgspecError, OSError) as e:
        raise ConfigError(f"cannot read {path}: {e}") from e
    if not plausible_ring(ring):
        raise ConfigError(f"{path} does not contain a valid ring")
    return ring


def keep_ring(data_dir: Path, ring: Membership) -> None:
    """Store a committed ring durably, so that it overrides `--peers` from now on.

    Raises:
        OSError: The file cannot be written.
    """
    if ring.version > 1:
        write_durably(data_dir / "ring.json", msgspec.json.encode(ring))


# --- The joining node -----------------------------------------------------------------------------


async def admitted(
    config: Config, client_ssl: ssl.SSLContext | None, stop: asyncio.Event
) -> Place | None:
    """Request admission until a member grants it. Return None if `stop` is set first."""
    asking = asyncio.create_task(_ask(config, client_ssl))
    stopping = asyncio.create_task(stop.wait())
    try:
        await asyncio.wait((asking, stopping), return_when=asyncio.FIRST_COMPLETED)
        return asking.result() if asking.done() else None
    finally:
        asking.cancel()
        stopping.cancel()
        await asyncio.gather(asking, stopping, return_exceptions=True)


async def _ask(config: Config, client_ssl: ssl.SSLContext | None) -> Place:
    request = JoinRequest(config.node_id, str(config.public_addr))
    told = ""
    async with asking(client_ssl) as session:
        while True:
            for member in config.join:
                found = await place_from(session, config, str(member), request)
                if isinstance(found, Place):
                    log.info("admitted by %s at position %d", member, found.position)
                    return found
                if found != told:  # Log only when the reason changes.
                    told = found
                    log.warning("not admitted by %s yet: %s", member, found)
            await asyncio.sleep(ASK_AGAIN_S)


def asking(client_ssl: ssl.SSLContext | None) -> aiohttp.ClientSession:
    """Create the HTTP session for `send_join_request`."""
    connector = aiohttp.TCPConnector(ssl=client_ssl or True)
    timeout = aiohttp.ClientTimeout(total=ASK_WITHIN_S)
    return aiohttp.ClientSession(connector=connector, timeout=timeout)


async def place_from(
    session: aiohttp.ClientSession, config: Config, member: str, request: JoinRequest
) -> Place | str:
    """Send `request` to `member`. Return its response, or a description of the failure."""
    headers = {"Content-Type": "application/json"}
    if config.cluster_secret:
        headers[SECRET_HEADER] = config.cluster_secret.decode("latin-1")
    url, body = f"{config.check_cluster_secret}://{member}{JOIN_PATH}", msgspec.json.encode(request)
    try:
        async with session.post(url, data=body, headers=headers) as reply:
            answer = await reply.content.read(MAX_ANSWER_BYTES)
            if reply.status != 200:
                return f"{reply.status} {answer[:200].decode('utf-8', 'replace')}"
            place = _place.decode(answer)
            return place if plausible_ring(place.ring) else "the response contains an invalid ring"
    except (aiohttp.ClientError, OSError, TimeoutError, msgspec.MsgspecError) as e:
        return str(e) or type(e).__name__


# --- The admitting member -------------------------------------------------------------------------


def route(secret: bytes | None, admit: Callable[[JoinRequest], Awaitable[Place | Answer]]) -> Route:
    """Return the route for `POST /peer/join`.

    `admit` adds the node to the ring and returns its assignment, or returns an error response.
    """

    async def join(call: Request) -> None:
        given = call.headers.get(SECRET_HEADER, "").encode("latin-1", "replace")
        if secret is not None and not hmac.compare_digest(given, secret):
            raise ApiError(403, "Cluster secret required")
        try:
            asked = _request.decode(call.body)
        except msgspec.MsgspecError as e:
            raise ApiError(400, str(e)) from None
        found = await admit(asked)
        if isinstance(found, Place):
            call.respond(msgspec.json.encode(found))
        else:
            call.respond(found.body, found.status)

    return Route("POST", JOIN_PATH, join, "Let a node into the ring", None)
