"""Where a node stands in the ring when it starts: as stored, as founder, or as a member admits it.

```
 ring.json in --dataDir ──yes──▶ as stored (--peers and --join are overridden)
        │ no
     --join ──yes──▶ POST /peer/join to a member, until it is admitted: a new position
        │ no
     --peers ──────▶ a founder: the position in the list
```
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
    """A node's position, the ring as last known, and the name of the cluster."""

    position: Position
    cluster: str
    ring: Membership


class JoinRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Who wants in; or, with the `position` that it has, where it is to be found."""

    id: str
    addr: str
    position: int = -1


_place = msgspec.json.Decoder(Place)
_request = msgspec.json.Decoder(JoinRequest)


def fingerprint(config: Config) -> str:
    """Names the cluster by what places its data: founders with other numbers would place it
    elsewhere.

    Addresses are not in it: they are only for dialling, and may differ from node to node.
    """
    copies = min(config.replication_factor, len(config.peers))
    facts = f"{len(config.peers)} {copies} {config.virtual_nodes}"
    return hashlib.blake2b(facts.encode(), digest_size=8).hexdigest()


def place_at_start(config: Config) -> Place | None:
    """From the data directory or the flags; None: it has to be admitted. Raises ConfigError."""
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
    """What the data directory is bound to."""
    return Identity("queue", config.node_id, place.position, place.cluster)


def read_ring(data_dir: Path) -> Membership | None:
    """The stored ring; None if it was never changed. Raises ConfigError if it is unreadable."""
    path = data_dir / "ring.json"
    try:
        ring = msgspec.json.decode(path.read_bytes(), type=Membership)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (msgspec.MsgspecError, OSError) as e:
        raise ConfigError(f"{path} is not readable: {e}") from e
    if not plausible_ring(ring):
        raise ConfigError(f"{path} is not a ring")
    return ring


def keep_ring(data_dir: Path, ring: Membership) -> None:
    """Store a committed ring: it overrides ``--peers`` from now on. Raises OSError."""
    if ring.version > 1:
        write_durably(data_dir / "ring.json", msgspec.json.encode(ring))


# --- the joiner's side ----------------------------------------------------------------------------


async def admitted(
    config: Config, client_ssl: ssl.SSLContext | None, stop: asyncio.Event
) -> Place | None:
    """Ask members until one lets this node in. None: `stop` was set first."""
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
                if found != told:  # once per reason
                    told = found
                    log.warning("not admitted by %s yet: %s", member, found)
            await asyncio.sleep(ASK_AGAIN_S)


def asking(client_ssl: ssl.SSLContext | None) -> aiohttp.ClientSession:
    """For `place_from`."""
    connector = aiohttp.TCPConnector(ssl=client_ssl or True)
    timeout = aiohttp.ClientTimeout(total=ASK_WITHIN_S)
    return aiohttp.ClientSession(connector=connector, timeout=timeout)


async def place_from(
    session: aiohttp.ClientSession, config: Config, member: str, request: JoinRequest
) -> Place | str:
    """What the node at `member` answers, or why that is nothing."""
    headers = {"Content-Type": "application/json"}
    if config.cluster_secret:
        headers[SECRET_HEADER] = config.cluster_secret.decode("latin-1")
    url, body = f"{config.scheme}://{member}{JOIN_PATH}", msgspec.json.encode(request)
    try:
        async with session.post(url, data=body, headers=headers) as reply:
            answer = await reply.content.read(MAX_ANSWER_BYTES)
            if reply.status != 200:
                return f"{reply.status} {answer[:200].decode('utf-8', 'replace')}"
            place = _place.decode(answer)
            return place if plausible_ring(place.ring) else "that is no ring"
    except (aiohttp.ClientError, OSError, TimeoutError, msgspec.MsgspecError) as e:
        return str(e) or type(e).__name__


# --- the member's side ----------------------------------------------------------------------------


def route(secret: bytes | None, admit: Callable[[JoinRequest], Awaitable[Place | Answer]]) -> Route:
    """`POST /peer/join`. `admit` makes that node a member, or says why not."""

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
