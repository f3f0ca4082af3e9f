"""Tests of how a starting node determines its position: from disk, from flags, or by joining."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import msgspec
import pytest

from message_queue.config import Config, parse
from message_queue.core.messages import Membership
from message_queue.core.operations import Response, error_response
from message_queue.core.placement.membership import admit, dismiss, finish, initial_ring
from message_queue.metrics import Metrics
from message_queue.node.bootstrap import (
    JoinRequest,
    RingAssignment,
    fingerprint,
    identity,
    initial_assignment,
    read_ring,
    route,
    save_ring,
    wait_for_admission,
)
from message_queue.storage.data_dir import open_data_dir
from message_queue.transport.peers import SECRET_HEADER
from message_queue.vendor.nodekit.config.settings import ConfigError
from message_queue.vendor.nodekit.http.application import Api, run_handler
from message_queue.vendor.nodekit.http.errors import Headers
from message_queue.vendor.nodekit.http.request import Request
from message_queue.vendor.nodekit.http.server import HttpServer

THREE = initial_ring(("127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"), 128, 3)


def made(changed: object) -> Membership:
    assert isinstance(changed, Membership)
    return changed


FOUR = finish(made(admit(THREE, "127.0.0.1:4", "d")))
WITHOUT_B = finish(made(dismiss(FOUR, "127.0.0.1:2")))


def config(tmp_path: Path, *flags: str, node_id: str = "b", port: int = 2) -> Config:
    argv = [
        f"--id={node_id}",
        f"--addr=127.0.0.1:{port}",
        f"--dataDir={tmp_path / node_id}",
        *flags,
    ]
    return parse(argv, {"CLUSTER_SECRET": "s3cret"})


def peers(*ports: int) -> str:
    return "--peers=" + ",".join(f"127.0.0.1:{port}" for port in ports)


def stored(config: Config, ring: Membership | None) -> None:
    """Create the node's data directory, and store `ring` in it."""
    place = initial_assignment(config)
    assert place is not None
    open_data_dir(config.data_dir, identity(config, place)).close()
    if ring is not None:
        save_ring(config.data_dir, ring)


def test_a_founder_stands_where_peers_names_it(tmp_path: Path) -> None:
    place = initial_assignment(config(tmp_path, peers(1, 2, 3)))
    assert place is not None
    assert place.position == 1
    assert place.ring.version == 1
    assert [member.addr for _, member in place.ring.members] == [
        "127.0.0.1:1",
        "127.0.0.1:2",
        "127.0.0.1:3",
    ]


def test_a_joiner_has_to_be_admitted(tmp_path: Path) -> None:
    assert initial_assignment(config(tmp_path, "--join=127.0.0.1:1,127.0.0.1:3")) is None


def test_the_stored_ring_overrides_peers_and_join(tmp_path: Path) -> None:
    first = config(tmp_path, peers(1, 2, 3))
    stored(first, FOUR)
    for flags in (peers(1, 2, 3), peers(2, 3, 4), "--join=127.0.0.1:1"):
        place = initial_assignment(config(tmp_path, flags))
        assert place == RingAssignment(1, fingerprint(first), FOUR)


def test_a_ring_that_was_never_changed_is_not_kept(tmp_path: Path) -> None:
    first = config(tmp_path, peers(1, 2, 3))
    stored(first, THREE)
    assert read_ring(first.data_dir) is None


def test_a_node_that_has_left_does_not_start(tmp_path: Path) -> None:
    first = config(tmp_path, peers(1, 2, 3))
    stored(first, WITHOUT_B)
    with pytest.raises(ConfigError, match="has left the cluster"):
        initial_assignment(first)


def test_a_ring_that_cannot_be_one_is_refused(tmp_path: Path) -> None:
    first = config(tmp_path, peers(1, 2, 3))
    stored(first, FOUR)
    for content in (b"", b"{", msgspec.json.encode(FOUR)[:-4], b"[2,3,128,3,[],null,null,4]"):
        (first.data_dir / "ring.json").write_bytes(content)
        with pytest.raises(ConfigError, match=r"ring\.json"):
            initial_assignment(first)


def test_without_peers_or_join_nothing_starts(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="--peers"):
        config(tmp_path)


async def test_a_joiner_asks_until_a_member_lets_it_in(tmp_path: Path) -> None:
    asked: list[tuple[str, str]] = []

    async def let_in(request: JoinRequest) -> RingAssignment | Response:
        asked.append((request.addr, request.id))
        if len(asked) == 1:
            return error_response(409, "Another ring change is in progress")
        return RingAssignment(3, "c", FOUR)

    member = HttpServer("queue")
    member.serve(Api("queue", (route(b"s3cret", let_in),), Metrics()))
    with socket.create_server(("127.0.0.1", 0)) as listening:
        await member.listen(listening, None)
        port = listening.getsockname()[1]
        joiner = config(tmp_path, f"--join=127.0.0.1:{port}", node_id="d", port=4)
        try:
            async with asyncio.timeout(20):
                place = await wait_for_admission(joiner, None, asyncio.Event())
        finally:
            await member.stop(1.0)
    assert place == RingAssignment(3, "c", FOUR)
    assert asked == [("127.0.0.1:4", "d")] * 2


async def test_a_joiner_that_is_told_to_stop_gives_up(tmp_path: Path) -> None:
    stop = asyncio.Event()
    stop.set()
    joiner = config(tmp_path, "--join=127.0.0.1:9", node_id="d", port=4)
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
async def test_strangers_and_nonsense_are_not_let_in(secret: str, body: bytes, status: int) -> None:
    async def never(request: JoinRequest) -> RingAssignment | Response:
        raise AssertionError(request)

    statuses: asyncio.Queue[int] = asyncio.Queue()

    def reply(status: int, _: Headers, __: str, ___: bytes) -> None:
        statuses.put_nowait(status)

    headers = {SECRET_HEADER: secret}
    call = Request("POST", "/peer/join", {}, body, "r-1", headers, "127.0.0.1", reply)
    run_handler(route(b"s3cret", never).handler, call)  # type: ignore[arg-type]  # not a streaming route
    assert await statuses.get() == status
