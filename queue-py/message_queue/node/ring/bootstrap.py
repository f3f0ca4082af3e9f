"""Assignment of a ring position to a starting node.

The *ring* is the versioned list of cluster members, and a *position* is the number that identifies
a node in it. A starting node obtains its position in one of three ways.

A node that finds `ring.json` in its data directory uses the stored ring, which overrides `--peers`
and `--join`.

Otherwise, a node with `--join` sends `POST /peer/join` to the listed members until one of them
admits it and assigns it a new position.

Otherwise, the node is one of the initial members, and its position is its index in `--peers`.
"""

import asyncio
import hashlib
import logging
import ssl
from collections.abc import Awaitable, Callable
from pathlib import Path

import aiohttp
import msgspec

from message_queue.config import Config
from message_queue.core.messages import MAX_MEMBERS, Membership, Position
from message_queue.core.operations import Response
from message_queue.core.placement.membership import has_departed, initial_ring, nodes
from message_queue.core.replication import is_valid_ring
from message_queue.storage import ring_file
from message_queue.storage.data_dir import Identity
from message_queue.storage.integrity.metadata_repair import read_intact_metadata
from message_queue.transport.peers import LINK_PATH, LINK_SERVICE
from message_queue.vendor.nodekit.config.cluster_secret import ClusterSecret
from message_queue.vendor.nodekit.config.errors import DirectoryError
from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.http.request import Request
from message_queue.vendor.nodekit.http.routes import Route
from message_queue.vendor.nodekit.peers.connections import LINK_ERRORS
from message_queue.vendor.nodekit.peers.resolver import new_session
from message_queue.vendor.nodekit.peers.secret_headers import secret_headers_for
from message_queue.vendor.nodekit.system.files import write_durably

log = logging.getLogger(__name__)

JOIN_PATH = "/peer/join"
JOIN_RETRY_S = 0.5
JOIN_TIMEOUT_S = 5.0
MAX_JOIN_RESPONSE_BYTES = 1 << 20


class RingAssignment(msgspec.Struct, frozen=True):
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
    position: int = -1  # -1 means that the node has no position yet.


_assignment_decoder = msgspec.json.Decoder(RingAssignment)
_request_decoder = msgspec.json.Decoder(JoinRequest)


def fingerprint(config: Config, peer_count: int | None = None) -> str:
    """Return a hash of the settings that determine where data is placed.

    Peers must have the same hash, because initial members with different settings would place
    data on different nodes. It excludes addresses, which are only used for connecting and may
    differ from node to node. `peer_count` replaces the length of `--peers`.
    """
    count = peer_count or len(config.peers)
    settings = f"{count} {min(config.replication_factor, count)} {config.virtual_nodes}"
    return hashlib.blake2b(settings.encode(), digest_size=8).hexdigest()


def initial_assignment(config: Config) -> RingAssignment | None:
    """Return this node's position and ring, from its data directory or its flags.

    Returns:
        The assignment, or None if the node must first be admitted by a member.

    Raises:
        ConfigError: The stored state is unreadable or contradicts the flags, or the node has left
            the cluster.
    """
    stored, ring = read_intact_metadata(config.data_dir)
    if stored is not None and stored.node_id != config.node_id:
        raise DirectoryError(
            f"{config.data_dir} belongs to queue node {stored.node_id!r}, not to "
            f"{config.node_id!r}. A node cannot be renamed: start it with --id={stored.node_id}, "
            f"or use the --data_dir of {config.node_id!r}"
        )
    if stored is not None and ring is not None:
        if has_departed(ring, stored.position):
            raise DirectoryError(
                f"{config.data_dir}: this node has left the cluster. To add it again, start it "
                f"with an empty directory and --join={ring.members[0][1].addr}"
            )
        return RingAssignment(stored.position, stored.cluster, ring)
    if config.join:
        return None
    if stored and (stored.position, stored.cluster) != (config.position, fingerprint(config)):
        raise DirectoryError(
            f"The flags have changed. If this node has never been ready with {config.data_dir}, "
            "delete that directory and start the node again. Otherwise, note that the directory "
            f"{_describe_changed_flags(config, stored)}"
        )
    ring = initial_ring(
        tuple(str(peer) for peer in config.peers),
        config.virtual_nodes,
        config.replication_factor,
        (config.position, config.node_id),
    )
    return RingAssignment(config.position, fingerprint(config), ring)


def _describe_changed_flags(config: Config, stored: Identity) -> str:
    """Explain how the flags differ from those of the first start, whose hash is stored."""
    sizes = range(1, MAX_MEMBERS + 1)
    size = next((size for size in sizes if fingerprint(config, size) == stored.cluster), None)
    if size is None:
        return (
            "was created with another --replication_factor or --virtual_nodes. Start the node with "
            "the flags of its first start"
        )
    if stored.position >= size:
        return "belongs to a node that has joined its cluster. Start it with --join, not --peers"
    if size < len(config.peers):
        return (
            f"belongs to a cluster of {size}, but --peers lists {len(config.peers)} nodes. The "
            "stored member list applies, so start this node with its original --peers. Then start "
            f"each new node with an empty directory and --join={config.public_addr} instead of "
            "--peers"
        )
    peers = [str(config.public_addr) if n == stored.position else "HOST:PORT" for n in range(size)]
    return (
        f"belongs to node {stored.position + 1} of {size}, but --peers makes it node "
        f"{config.position + 1} of {len(config.peers)}. The stored member list applies, so start "
        f"this node with its original list, which has the form --peers={','.join(peers)}"
    )


def corrected_flags(config: Config, ring: Membership, position: int) -> str | None:
    """Return the flags that a member needs with an empty directory, or None if it has them."""
    founders = ring.founders
    settings = (len(config.peers), min(config.replication_factor, founders), config.virtual_nodes)
    if config.join or settings == (founders, min(ring.copies, founders), ring.virtual_nodes):
        return None
    addresses = {node: member.addr for node, member in nodes(ring).items()}
    if position >= founders:
        others = ",".join(address for node, address in addresses.items() if node != position)
        return f"--join={others or 'HOST:PORT'} instead of --peers"
    addresses[position] = str(config.public_addr)
    peers = ",".join(addresses.get(node, "FORMER_MEMBER:PORT") for node in range(founders))
    return (
        f"--peers={peers} --replication_factor={ring.copies} --virtual_nodes={ring.virtual_nodes}"
    )


def identity(config: Config, assignment: RingAssignment) -> Identity:
    """Return the identity that the data directory is bound to."""
    return Identity("queue", config.node_id, assignment.position, assignment.cluster)


def save_ring(data_dir: Path, ring: Membership) -> None:
    """Store a committed ring durably, so that it overrides `--peers` from now on.

    Raises:
        OSError: The file cannot be written.
    """
    if ring.version > 1:  # Version 1 is the initial ring, which is rebuilt from the flags.
        write_durably(data_dir / ring_file.FILE_NAME, ring_file.encode(ring))


# --- The joining node -----------------------------------------------------------------------------


async def wait_for_admission(
    config: Config, client_ssl: ssl.SSLContext | None, stop: asyncio.Event
) -> RingAssignment | None:
    """Request admission until a member grants it. Return None if `stop` is set first."""
    join_task = asyncio.create_task(_request_admission(config, client_ssl))
    stop_task = asyncio.create_task(stop.wait())
    try:
        await asyncio.wait((join_task, stop_task), return_when=asyncio.FIRST_COMPLETED)
        return join_task.result() if join_task.done() else None
    finally:
        join_task.cancel()
        stop_task.cancel()
        await asyncio.gather(join_task, stop_task, return_exceptions=True)


async def _request_admission(config: Config, client_ssl: ssl.SSLContext | None) -> RingAssignment:
    request = JoinRequest(config.node_id, str(config.public_addr))
    last_reason = ""
    while True:
        for member in config.join:
            result = await send_join_request(config, client_ssl, str(member), request)
            if isinstance(result, RingAssignment):
                log.info("admitted by %s at position %d", member, result.position)
                return result
            if result != last_reason:  # Log only when the reason changes.
                last_reason = result
                log.warning("not admitted by %s yet: %s", member, result)
        await asyncio.sleep(JOIN_RETRY_S)


async def send_join_request(
    config: Config, client_ssl: ssl.SSLContext | None, member: str, request: JoinRequest
) -> RingAssignment | str:
    """Send `request` to `member`. Return the assignment, or a description of the failure."""
    url, body = f"{config.scheme}://{member}", msgspec.json.encode(request)
    secret, timeout = config.cluster_secret, aiohttp.ClientTimeout(total=JOIN_TIMEOUT_S)
    try:
        headers = await secret_headers_for(url, LINK_SERVICE, LINK_PATH, secret, client_ssl)
        headers["Content-Type"] = "application/json"
        async with (
            new_session(client_ssl, timeout=timeout) as session,
            session.post(url + JOIN_PATH, data=body, headers=headers) as response,
        ):
            content = await response.content.read(MAX_JOIN_RESPONSE_BYTES)
            if response.status != 200:
                return f"{response.status} {content[:200].decode('utf-8', 'replace')}"
            assignment = _assignment_decoder.decode(content)
            return (
                assignment
                if is_valid_ring(assignment.ring)
                else "the response contains an invalid ring"
            )
    except (aiohttp.ClientError, *LINK_ERRORS) as error:
        return str(error) or type(error).__name__


# --- The admitting member -------------------------------------------------------------------------


def route(
    secret: ClusterSecret | None,
    admit: Callable[[JoinRequest], Awaitable[RingAssignment | Response]],
) -> Route:
    """Return the route for `POST /peer/join`.

    `admit` adds the node to the ring and returns its assignment, or returns an error response.
    """

    async def join(request: Request) -> None:
        if secret is not None and not secret.matches_headers(request.headers):
            raise ApiError(403, "Cluster secret required")
        try:
            join_request = _request_decoder.decode(request.body)
        except msgspec.MsgspecError as error:
            raise ApiError(400, str(error)) from None
        result = await admit(join_request)
        if isinstance(result, RingAssignment):
            request.respond(msgspec.json.encode(result))
        else:
            request.respond(result.body, result.status)

    return Route("POST", JOIN_PATH, join, "Admit a node to the ring", None, body=JoinRequest)
