"""Contract checks for the connections between nodes."""

import dataclasses
from pathlib import Path
from random import Random
from typing import Final

from aiohttp import ClientError, ClientSession, ClientTimeout, ClientWebSocketResponse, WSMsgType

from testkit.contract.service import Service, Target

SECRET: Final = "contract-secret-5f0c"


def _link_url(target: Target, index: int) -> str:
    """Return the URL of the WebSocket endpoint on which a node accepts its peers."""
    service = target.service
    address = target.cluster.views[index].bind(service.channels[-1])
    return f"{service.scheme}://{address}{service.link_path}"


async def _drain(websocket: ClientWebSocketResponse) -> None:
    """Read messages until the node closes the connection or stops sending."""
    try:
        while True:
            message = await websocket.receive(timeout=0.3)
            if message.type in (WSMsgType.CLOSE, WSMsgType.CLOSED, WSMsgType.ERROR):
                return
    except TimeoutError:
        return


async def malformed_peer_frames_are_harmless(target: Target) -> None:
    """Check that malformed frames on a peer connection neither crash nor block a node."""
    if target.service.link_path is None:
        return
    rng = Random(1)
    nested_arrays = b"\x91" * 100_000  # Deeply nested MessagePack arrays.
    # Text frames, invalid or truncated MessagePack, and random bytes.
    frames: tuple[bytes | str, ...] = (
        *(
            "",
            "hello",
            "{}",
            b"",
            b"\xc1",
            nested_arrays,
            b"\x81" * 100_000,
            b"\xdd\xff\xff\xff\xff",
        ),
        *(rng.randbytes(size) for size in (1, 100, 100_000)),
        b"\x91\x92\xa6append\xff",
    )
    tls = target.cluster.tls or True
    async with ClientSession(timeout=ClientTimeout(total=20)) as session:
        for index in range(target.service.size):
            url = _link_url(target, index)
            for frame in frames:
                try:
                    websocket = await session.ws_connect(url, ssl=tls)
                except ClientError:
                    continue  # Rejecting the connection is acceptable too.
                async with websocket:
                    if isinstance(frame, str):
                        await websocket.send_str(frame)
                    else:
                        await websocket.send_bytes(frame)
                    await _drain(websocket)
            node = target.cluster.nodes[index]
            assert node.running, (
                f"{node.name} crashed on a malformed frame\n{node.output()[-2000:]}"
            )
    await target.find_writer()  # The cluster must still accept writes.


async def unauthenticated_peers_are_rejected(service: Service, root: Path) -> None:
    """Check that a cluster with CLUSTER_SECRET rejects unauthenticated peers.

    The cluster must work normally, and the secret must not appear in any log. A service that
    authenticates peers by certificate must likewise reject a connection without one.
    """
    if service.link_path is None:
        return
    service_with_secret = dataclasses.replace(
        service, env={**service.env, "CLUSTER_SECRET": SECRET}
    )
    async with service_with_secret.cluster(root) as cluster:
        target = Target(service_with_secret, cluster)
        await target.find_writer()
        url, tls = _link_url(target, 0), cluster.tls or True
        async with ClientSession(timeout=ClientTimeout(total=20)) as session:
            for headers in ({}, {"X-Cluster-Secret": "wrong"}, {"Authorization": "Bearer wrong"}):
                upgrade_headers = {"Upgrade": "websocket", "Connection": "Upgrade", **headers}
                upgrade_headers |= {
                    "Sec-WebSocket-Version": "13",
                    "Sec-WebSocket-Key": "x" * 22 + "==",
                }
                async with session.get(url, headers=upgrade_headers, ssl=tls) as response:
                    assert response.status in (401, 403), f"{headers}: {response.status}"
        for node in cluster.nodes:
            assert SECRET not in node.output(), f"{node.name} logged the secret"


CHECKS: Final = (malformed_peer_frames_are_harmless,)
STARTUP: Final = (unauthenticated_peers_are_rejected,)
