"""Tests for process clusters, link proxies, port reservations and the HTTP client."""

import asyncio
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from testkit import cluster as cluster_package
from testkit.cluster import (
    CAN_LIMIT_FILE_SIZE,
    Cluster,
    HttpClient,
    LinkProxy,
    NodeProcess,
    NodeView,
    NoReply,
    ProcessFailure,
    Reply,
    Reservation,
    cut_tail,
    flip_bit,
    free_port,
    limit_file_size,
    ports,
    record_outcome,
    until,
    until_blocking,
)
from testkit.cluster.ports import CAN_SHARE_PORTS
from testkit.cluster.process import _parent_death_prefix
from testkit.history import History

pytestmark = [pytest.mark.cluster, pytest.mark.full]
ECHO_NODE = Path(__file__).with_name("echo_node.py")
PROXY_LAUNCHER = Path(cluster_package.__file__).with_name("proxy_launcher.py")


def node_argv(view: NodeView) -> list[str]:
    peers = ",".join(view.dial(other) for other in view.others())
    return [
        sys.executable,
        str(ECHO_NODE),
        "--addr",
        view.bind(),
        "--peers",
        peers,
        "--data_dir",
        str(view.data_dir),
    ]


async def can_reach(cluster: Cluster, source: int, target: int, timeout_ms: int = 8000) -> bool:
    async with cluster.client(source) as client:
        peer = cluster.views[source].dial(target)
        reply = await client.get("/probe", peer=peer, timeout_ms=timeout_ms)
        assert isinstance(reply, Reply), reply
        return bool(reply.json["reached"])


async def test_data_survives_killing_one_node_and_all_nodes(tmp_path: Path) -> None:
    async with Cluster(node_argv, 2, root=tmp_path) as cluster:
        async with cluster.client(0) as client:
            first = await client.post("/increment", {})
            assert isinstance(first, Reply)
            assert first.json == {"value": 1}
            cluster.kill(0)
            while_down = await client.post("/increment", {})
            assert isinstance(while_down, NoReply)
            await cluster.start_all()
            cluster.power_cut()
            assert not any(node.running for node in cluster.nodes)
            await cluster.start_all()
            after_restart = await client.post("/increment", {})
            assert isinstance(after_restart, Reply)
            assert after_restart.json == {"value": 2}
        assert await cluster.terminate_all() == [0, 0]
    assert not any(node.running for node in cluster.nodes)


async def test_paused_node_responds_only_after_resume(tmp_path: Path) -> None:
    async with Cluster(node_argv, 1, root=tmp_path) as cluster, cluster.client(0) as client:
        # Connect first, so that the short timeout cannot expire before the request is sent.
        assert isinstance(await client.get("/readyz"), Reply)
        cluster.pause(0)
        outcome = await client.get("/readyz", timeout_s=0.3)
        assert isinstance(outcome, NoReply)
        assert outcome.kind == "timeout"
        assert not outcome.definite
        cluster.resume(0)
        assert isinstance(await client.get("/readyz"), Reply)


async def test_link_faults_affect_only_the_given_direction(tmp_path: Path) -> None:
    async with Cluster(node_argv, 3, root=tmp_path, proxied=("http",)) as cluster:
        assert await can_reach(cluster, 0, 1)
        cluster.cut(0, 1, one_way=True)
        assert not await can_reach(cluster, 0, 1)
        assert await can_reach(cluster, 1, 0)
        assert await can_reach(cluster, 0, 2)
        cluster.heal()
        assert await can_reach(cluster, 0, 1)
        cluster.partition({0}, {1, 2}, silent=True)
        assert not await can_reach(cluster, 1, 0, timeout_ms=500)
        assert not await can_reach(cluster, 0, 2, timeout_ms=500)
        assert await can_reach(cluster, 1, 2)
        cluster.heal()
        assert await can_reach(cluster, 1, 0)


def node_argv_with_launcher(view: NodeView) -> list[str]:
    """Return a command line that redirects connections to the peers' real addresses."""
    routes = ",".join(f"{view.real(other)}={view.dial(other)}" for other in view.others())
    return [sys.executable, str(PROXY_LAUNCHER), routes, *node_argv(view)[1:]]


async def test_proxy_launcher_redirects_connections_to_real_addresses(tmp_path: Path) -> None:
    async with (
        Cluster(node_argv_with_launcher, 2, root=tmp_path, proxied=["http"]) as cluster,
        cluster.client(0) as client,
    ):
        for cut in (False, True):
            if cut:
                cluster.cut(0, 1, one_way=True)
            reply = await client.get("/probe", peer=cluster.views[0].real(1))
            assert isinstance(reply, Reply), reply
            assert reply.json["reached"] is not cut


def test_kill_during_startup_leaves_no_process(tmp_path: Path) -> None:
    psutil = pytest.importorskip(
        "psutil", reason="needs psutil, which is installed only on Windows"
    )
    sleep_command = [sys.executable, "-c", "import time; time.sleep(60)", str(tmp_path)]
    for after_ms in range(0, 120, 4):
        with NodeProcess("node", sleep_command, log=tmp_path / "log"):
            time.sleep(after_ms / 1000)
    commands = [process.info["cmdline"] or () for process in psutil.process_iter(["cmdline"])]
    assert not [command for command in commands if str(tmp_path) in command]


async def test_early_exit_is_reported_with_the_log(tmp_path: Path) -> None:
    node = NodeProcess("n", [sys.executable, str(ECHO_NODE), "--nonsense"], log=tmp_path / "n.log")
    with node, pytest.raises(ProcessFailure, match=r"No such option|required"):
        await node.wait_url(f"http://127.0.0.1:{free_port()}/readyz")
    assert node.returncode == 2


async def test_wait_log_reads_only_the_current_incarnation(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    command = [sys.executable, str(ECHO_NODE), "--addr", address, "--data_dir", str(tmp_path / "d")]
    with NodeProcess("n", command, log=tmp_path / "n.log") as node:
        assert address in await node.wait_log("serving on")
        await node.restart(f"http://{address}/readyz")
        assert node.output().count("serving on") == 1
        with pytest.raises(ProcessFailure, match="never logged"):
            await node.wait_log("no such line", timeout_s=0.1)


async def test_http_client_parses_responses_and_returns_errors(tmp_path: Path) -> None:
    async with Cluster(node_argv, 1, root=tmp_path) as cluster, cluster.client(0) as client:
        large_body = b"x" * 300_000
        echoed = await client.request("PUT", "/echo", body=large_body)
        assert isinstance(echoed, Reply)
        assert echoed.body == large_body
        assert echoed.headers["x-kind"] == "PUT"
        streamed = await client.get("/stream")
        assert isinstance(streamed, Reply)
        assert streamed.text == "one two three"
        not_found = await client.get("/none")
        assert isinstance(not_found, Reply)
        assert not_found.status == 404
        head = await client.request("HEAD", "/readyz")
        assert isinstance(head, Reply)
        assert head.body == b""
        timed_out = await client.get("/slow", timeout_s=0.2)
        assert timed_out == NoReply("timeout", False, "no response within 0.2 s")
        assert isinstance(await client.get("/readyz"), Reply)
        malformed = await client.raw(b"\x00\x01 nonsense\r\n\r\n")
        assert isinstance(malformed, NoReply) or malformed.status == 400
    async with HttpClient("127.0.0.1", free_port()) as unconnected:
        refused = await unconnected.get("/")
        assert isinstance(refused, NoReply)
        assert (refused.kind, refused.definite) == ("refused", True)


@pytest.mark.parametrize("use_marker_port", [False, True] if CAN_SHARE_PORTS else [True])
async def test_reserved_port_can_be_bound_repeatedly(use_marker_port: bool) -> None:
    """Test both reservation methods where possible.

    Windows and macOS reserve a port by binding the next port as a marker. That method also works on
    Linux.
    """
    reservations = [Reservation(use_marker_port=use_marker_port) for _ in range(50)]
    assert len({reservation.port for reservation in reservations}) == 50
    for _ in range(2):
        server = await asyncio.start_server(
            lambda _r, w: w.close(), "127.0.0.1", reservations[0].port
        )
        server.close()
        await server.wait_closed()
    for reservation in reservations:
        reservation.release()


@pytest.mark.parametrize("use_marker_port", [False, True] if CAN_SHARE_PORTS else [True])
def test_reserved_port_is_exclusive(use_marker_port: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    reservation = Reservation(use_marker_port=use_marker_port)
    if use_marker_port:
        monkeypatch.setattr(ports, "EVEN_PORTS", [reservation.port])
        with pytest.raises(RuntimeError, match="no free port"):
            Reservation(use_marker_port=True)
    else:
        with socket.socket() as other_socket, pytest.raises(OSError, match="in use"):
            other_socket.bind(("127.0.0.1", reservation.port))
    reservation.release()


@pytest.mark.skipif(not CAN_SHARE_PORTS, reason="other platforms reserve a marker port instead")
def test_free_port_and_cut_link_stay_reserved() -> None:
    target_port = free_port()
    link = LinkProxy(f"127.0.0.1:{target_port}")
    link.cut()
    for port in (target_port, int(link.address.rpartition(":")[2])):
        with socket.socket() as other_socket, pytest.raises(OSError, match="in use"):
            other_socket.bind(("127.0.0.1", port))
    link.close()


async def start_echo_server() -> tuple[asyncio.Server, str]:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65536):
            writer.write(data)
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", free_port())
    return server, f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def test_link_proxy_delays_blackholes_and_cuts() -> None:
    server, address = await start_echo_server()
    link = LinkProxy(address)
    try:
        port = int(link.address.rpartition(":")[2])
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"hello")
        assert await asyncio.wait_for(reader.readexactly(5), 20) == b"hello"
        link.delay(150, "forward")
        started = time.monotonic()
        writer.write(b"later")
        assert await asyncio.wait_for(reader.readexactly(5), 20) == b"later"
        assert time.monotonic() - started >= 0.15
        link.heal()
        link.blackhole("backward")
        writer.write(b"stuck")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(reader.readexactly(5), 0.2)
        link.heal()
        assert await asyncio.wait_for(reader.readexactly(5), 20) == b"stuck"
        link.cut()
        with pytest.raises(ConnectionResetError):
            await asyncio.wait_for(reader.readexactly(1), 20)
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection("127.0.0.1", port)
        link.heal()
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"again")
        assert await asyncio.wait_for(reader.readexactly(5), 20) == b"again"
        writer.close()
    finally:
        link.close()
        link.close()  # Closing twice must be harmless.
        server.close()
    assert not [thread for thread in threading.enumerate() if thread.name == "link-proxies"]


async def test_link_proxy_forwards_eof_and_resets_if_target_is_down() -> None:
    server, address = await start_echo_server()
    link = LinkProxy(address)
    port = int(link.address.rpartition(":")[2])
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"bye")
    writer.write_eof()
    assert await asyncio.wait_for(reader.read(), 20) == b"bye"
    writer.close()
    server.close()
    await server.wait_closed()

    async def connect_and_read() -> bytes:  # The reset may arrive during connect().
        reader, _ = await asyncio.open_connection("127.0.0.1", port)
        return await asyncio.wait_for(reader.read(), 20)

    with pytest.raises(ConnectionResetError):
        await connect_and_read()
    link.close()


def test_flip_bit_and_cut_tail(tmp_path: Path) -> None:
    path = tmp_path / "f"
    path.write_bytes(bytes(100))
    flipped_offset = flip_bit(path, seed=3, start=10, end=20)
    changed_offsets = [offset for offset, byte in enumerate(path.read_bytes()) if byte]
    assert changed_offsets == [flipped_offset]
    assert 10 <= flipped_offset < 20
    cut_tail(path, 95)
    assert path.read_bytes() == bytes(5)
    cut_tail(path, 95)
    assert path.read_bytes() == b""


@pytest.mark.skipif(not CAN_LIMIT_FILE_SIZE, reason="needs prlimit, which exists only on Linux")
async def test_file_size_limit_can_be_set_and_lifted(tmp_path: Path) -> None:
    async with Cluster(node_argv, 1, root=tmp_path) as cluster, cluster.client(0) as client:

        async def increment_status() -> int:
            outcome = await client.post("/increment", {})
            assert isinstance(outcome, Reply), outcome
            return outcome.status

        assert await increment_status() == 200
        limit_file_size(cluster.nodes[0].pid, 0)
        assert await increment_status() == 500
        limit_file_size(cluster.nodes[0].pid, None)
        (cluster.views[0].data_dir / "counter").write_text("7")
        assert await increment_status() == 200


@pytest.mark.parametrize("fork", [False, True])
def test_node_gets_its_arguments_directory_and_environment(tmp_path: Path, fork: bool) -> None:
    program = tmp_path / "program.py"
    program.write_text(
        "import os, sys\n"
        "if __name__ == '__main__':\n"
        "    import argparse\n"
        "    print(*sys.argv[1:], os.getcwd(), os.environ['TEST_VALUE'])\n"
        "    sys.exit('goodbye')\n"
    )
    command = [sys.executable, str(program), "one", "two"]
    log = tmp_path / "log"
    for value in ("first", "second"):
        env = {"TEST_VALUE": value}
        with NodeProcess("n", command, log=log, cwd=tmp_path, env=env, fork=fork) as node:
            assert asyncio.run(node.wait()) == 1
        assert node.output().splitlines() == [f"one two {tmp_path} {value}", "goodbye"]


@pytest.mark.parametrize("fork", [False, True])
@pytest.mark.skipif(not _parent_death_prefix(), reason="needs Linux's setpriv")
def test_nodes_die_when_the_test_runner_is_killed(tmp_path: Path, fork: bool) -> None:
    address = f"127.0.0.1:{free_port()}"
    command = [sys.executable, str(ECHO_NODE), "--addr", address, "--data_dir", str(tmp_path / "d")]
    program = (
        "import pathlib, sys, time; from testkit.cluster import NodeProcess;"
        f"log = pathlib.Path({str(tmp_path / 'log')!r});"
        f"node = NodeProcess('n', {command!r}, log=log, fork={fork});"
        "node.start(); print(node.pid, flush=True); time.sleep(60)"
    )
    root = Path(__file__).resolve().parents[2]
    runner = subprocess.Popen([sys.executable, "-c", program], cwd=root, stdout=subprocess.PIPE)
    assert runner.stdout is not None
    pid = int(runner.stdout.readline())
    deadline = time.monotonic() + 20
    # Wait until setpriv has set the signal and run the node. The command line is empty during exec.
    while b"setpriv" in (cmdline := Path(f"/proc/{pid}/cmdline").read_bytes()) or not cmdline:
        assert time.monotonic() < deadline, "the node never started"
        time.sleep(0.02)
    runner.kill()
    runner.wait()
    runner.stdout.close()
    deadline = time.monotonic() + 20
    while _is_running(pid):
        assert time.monotonic() < deadline, f"node {pid} outlived the process that started it"
        time.sleep(0.02)


def _is_running(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        return "Z" not in Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:  # The process may be reaped during the read.
        return False


async def test_until_returns_the_value_or_names_the_condition() -> None:
    values = iter([None, 0, "", "here"])
    assert await until(lambda: next(values)) == "here"

    async def never() -> bool:
        return False

    with pytest.raises(AssertionError, match="an impossible condition"):
        await until(never, "an impossible condition", timeout_s=0.05)


def test_until_blocking_returns_the_value_or_names_the_condition() -> None:
    values = iter([None, 0, "", "here"])
    assert until_blocking(lambda: next(values)) == "here"
    with pytest.raises(AssertionError, match="an impossible condition"):
        until_blocking(lambda: False, "an impossible condition", timeout_s=0.05)


def test_record_outcome_distinguishes_ok_fail_and_unknown() -> None:
    def recorded_outcome(outcome: Reply | NoReply) -> str:
        history = History(clock=lambda: 0)
        operation = history.invoke("c", "write", "k", 1)
        assert record_outcome(history, operation, outcome, lambda reply: reply.json["v"]) == (
            operation.status == "ok"
        )
        return f"{operation.status} {operation.result}"

    head = b"HTTP/1.1 200 OK"
    assert recorded_outcome(Reply(201, head, b'{"v":7}')) == "ok 7"
    assert recorded_outcome(Reply(409, head, b'{"error":"no"}')) == "fail None"
    assert recorded_outcome(Reply(503, head, b'{"error":"No leader"}')) == "fail None"
    assert (
        recorded_outcome(Reply(503, head, b'{"error":"Timed out","definite":false}'))
        == "unknown None"
    )
    assert recorded_outcome(Reply(502, head, b"<html>")) == "unknown None"
    assert recorded_outcome(NoReply("refused", True)) == "fail None"
    assert recorded_outcome(NoReply("timeout", False)) == "unknown None"
