"""Tests of how a starting node determines its position: from disk, from flags, or by joining.

The ring is the versioned list of members, and a position is a node's permanent number in it.
"""

import asyncio
import dataclasses
import socket
from pathlib import Path

import msgspec
import pytest

from message_queue.config import Config, parse
from message_queue.core.messages import Membership
from message_queue.core.operations import Response
from message_queue.core.placement.membership import admit, dismiss, finish, initial_ring
from message_queue.metrics import Metrics
from message_queue.node.responses import error_response
from message_queue.node.ring.bootstrap import (
    JoinRequest,
    RingAssignment,
    fingerprint,
    identity,
    initial_assignment,
    route,
    save_ring,
    wait_for_admission,
)
from message_queue.storage.data_dir import open_data_dir
from message_queue.storage.ring_file import read_ring
from message_queue.vendor.nodekit.config.cluster_secret import SECRET_HEADER, ClusterSecret
from message_queue.vendor.nodekit.config.settings import ConfigError
from message_queue.vendor.nodekit.http.application import Api, run_handler
from message_queue.vendor.nodekit.http.errors import Headers
from message_queue.vendor.nodekit.http.request import Request
from message_queue.vendor.nodekit.http.server import HttpServer
from testkit.cluster import free_port

# 128 virtual nodes per member, and 3 replicas.
THREE_NODES = initial_ring(("127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"), 128, 3)


def as_ring(result: object) -> Membership:
    """Assert that a membership change was accepted, and return the new ring."""
    assert isinstance(result, Membership)
    return result


FOUR_NODES = finish(as_ring(admit(THREE_NODES, "127.0.0.1:4", "d")))
WITHOUT_B = finish(as_ring(dismiss(FOUR_NODES, "127.0.0.1:2")))


def config(tmp_path: Path, *flags: str, node_id: str = "b", port: int = 2) -> Config:
    argv = [
        f"--id={node_id}",
        f"--addr=127.0.0.1:{port}",
        f"--dataDir={tmp_path / node_id}",
        *flags,
    ]
    return parse(argv, {"CLUSTER_SECRET": "s3cret"})


def peers_flag(*ports: int) -> str:
    return "--peers=" + ",".join(f"127.0.0.1:{port}" for port in ports)


def simulate_earlier_run(config: Config, ring: Membership | None) -> None:
    """Create the node's data directory, and store `ring` in it unless `ring` is None."""
    assignment = initial_assignment(config)
    assert assignment is not None
    open_data_dir(config.data_dir, identity(config, assignment)).close()
    if ring is not None:
        save_ring(config.data_dir, ring)


def test_initial_node_takes_position_from_peers(tmp_path: Path) -> None:
    assignment = initial_assignment(config(tmp_path, peers_flag(1, 2, 3)))
    assert assignment is not None
    assert assignment.position == 1
    assert assignment.ring.version == 1
    assert [member.addr for _, member in assignment.ring.members] == [
        "127.0.0.1:1",
        "127.0.0.1:2",
        "127.0.0.1:3",
    ]


def test_joining_node_has_no_initial_assignment(tmp_path: Path) -> None:
    assert initial_assignment(config(tmp_path, "--join=127.0.0.1:1,127.0.0.1:3")) is None


def test_stored_ring_overrides_peers_and_join(tmp_path: Path) -> None:
    initial_config = config(tmp_path, peers_flag(1, 2, 3))
    simulate_earlier_run(initial_config, FOUR_NODES)
    for flags in (peers_flag(1, 2, 3), peers_flag(2, 3, 4), "--join=127.0.0.1:1"):
        assignment = initial_assignment(config(tmp_path, flags))
        assert assignment == RingAssignment(1, fingerprint(initial_config), FOUR_NODES)


def test_initial_ring_is_not_stored(tmp_path: Path) -> None:
    initial_config = config(tmp_path, peers_flag(1, 2, 3))
    simulate_earlier_run(initial_config, THREE_NODES)
    assert read_ring(initial_config.data_dir) is None


def test_restart_without_peers_names_the_missing_flag(tmp_path: Path) -> None:
    simulate_earlier_run(config(tmp_path, peers_flag(1, 2, 3)), None)
    with pytest.raises(ConfigError, match=r"--peers=HOST:PORT,127\.0\.0\.1:2,HOST:PORT"):
        initial_assignment(config(tmp_path))


def test_departed_node_does_not_start(tmp_path: Path) -> None:
    initial_config = config(tmp_path, peers_flag(1, 2, 3))
    simulate_earlier_run(initial_config, WITHOUT_B)
    with pytest.raises(ConfigError, match="has left the cluster"):
        initial_assignment(initial_config)


def test_invalid_stored_ring_is_rejected(tmp_path: Path) -> None:
    initial_config = config(tmp_path, peers_flag(1, 2, 3))
    simulate_earlier_run(initial_config, FOUR_NODES)
    for content in (b"", b"{", msgspec.json.encode(FOUR_NODES)[:-4], b"[2,3,128,3,[],null,null,4]"):
        (initial_config.data_dir / "ring.json").write_bytes(content)
        with pytest.raises(ConfigError, match=r"ring\.json"):
            initial_assignment(initial_config)


def test_node_without_peers_or_join_is_a_cluster_of_one(tmp_path: Path) -> None:
    settings = config(tmp_path)
    assert (settings.peers, settings.position) == ((settings.addr,), 0)


async def test_join_is_retried_until_admitted(tmp_path: Path) -> None:
    requests: list[tuple[str, str]] = []

    async def admit_on_second_try(request: JoinRequest) -> RingAssignment | Response:
        requests.append((request.addr, request.id))
        if len(requests) == 1:
            return error_response(409, "Another ring change is in progress")
        return RingAssignment(3, "c", FOUR_NODES)

    member = HttpServer("queue")
    member.serve(Api("queue", (route(None, admit_on_second_try),), Metrics.zero()))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        await member.listen(listener, None)
        port = listener.getsockname()[1]
        joiner = config(tmp_path, f"--join=127.0.0.1:{port}", node_id="d", port=4)
        joiner = dataclasses.replace(joiner, cluster_secret=None)  # This member accepts no links.
        try:
            async with asyncio.timeout(20):
                assignment = await wait_for_admission(joiner, None, asyncio.Event())
        finally:
            await member.stop(1.0)
    assert assignment == RingAssignment(3, "c", FOUR_NODES)
    assert requests == [("127.0.0.1:4", "d")] * 2


async def test_stop_aborts_join(tmp_path: Path) -> None:
    stop = asyncio.Event()
    stop.set()
    joiner = config(tmp_path, f"--join=127.0.0.1:{free_port()}", node_id="d", port=4)
    assert await wait_for_admission(joiner, None, stop) is None


@pytest.mark.parametrize(
    ("secret", "body", "status"),
    [
        ("wrong", b"{}", 403),
        ("s3cret", b"{", 400),
        ("s3cret", b'{"id": "d"}', 400),
        ("s3cret", b'{"id": "d", "addr": "x:1", "more": 1}', 400),
    ],
)
async def test_join_with_wrong_secret_or_invalid_body_is_rejected(
    secret: str, body: bytes, status: int
) -> None:
    async def fail_if_called(request: JoinRequest) -> RingAssignment | Response:
        raise AssertionError(request)

    statuses: asyncio.Queue[int] = asyncio.Queue()

    def reply(status: int, _: Headers, __: str, ___: bytes) -> None:
        statuses.put_nowait(status)

    headers = {SECRET_HEADER: secret}
    request = Request("POST", "/peer/join", {}, body, "r-1", headers, "127.0.0.1", reply)
    run_handler(route(ClusterSecret(b"s3cret"), fail_if_called).handler, request)  # type: ignore[arg-type]  # not a streaming route
    assert await statuses.get() == status
