"""Contract checks for startup and shutdown.

A configuration error must produce one line on stderr and exit code 2. A shutdown must be clean and
fast.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from subprocess import Popen
from tempfile import TemporaryFile
from typing import Final

from testkit.cluster import Cluster, NodeProcess, forked
from testkit.cluster.waiting import TIMEOUT_SCALE
from testkit.contract.service import Service, Target

STOP_S: Final = 5.0
SLACK_S: Final = 1.0 * TIMEOUT_SCALE  # Time for the process itself to exit on a busy machine.
REFUSAL_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class _Ended:
    code: int
    out: str
    err: str


async def _run(service: Service, arguments: Sequence[str], root: Path, *, fork: bool) -> _Ended:
    """Start a node that is expected to exit immediately, and return its result."""
    command = [sys.executable, str(service.folder / service.main), *arguments]
    environment = {**os.environ, "CLUSTER_SECRET": "", **service.env}
    # Use a thread instead of an asyncio subprocess, whose transport could outlive this test's event
    # loop and cause a warning in a later test.
    try:
        return await asyncio.to_thread(_ended, command, root, environment, fork)
    except subprocess.TimeoutExpired:
        raise AssertionError(f"the node did not exit: {' '.join(command)}") from None


def _ended(command: list[str], root: Path, environment: Mapping[str, str], fork: bool) -> _Ended:
    with TemporaryFile() as out, TemporaryFile() as err:
        child = (forked.start(command, out, root, environment, err) if fork else None) or Popen(
            command, cwd=root, env=environment, stdin=subprocess.DEVNULL, stdout=out, stderr=err
        )
        try:
            code = child.wait(REFUSAL_S * TIMEOUT_SCALE)
        finally:
            child.kill()
            child.wait(REFUSAL_S)
        out.seek(0)
        err.seek(0)
        return _Ended(code, *(file.read().decode(errors="replace") for file in (out, err)))


def _tree(root: Path) -> dict[str, str]:
    """Return a digest for every path under `root`."""
    return {
        str(path.relative_to(root)): hashlib.sha256(path.read_bytes()).hexdigest()
        if path.is_file()
        else ""
        for path in sorted(root.rglob("*"))
    }


async def _refuses(
    service: Service, arguments: Sequence[str], root: Path, *about: str, fork: bool = True
) -> None:
    """Assert that the node exits with code 2, prints one error line and writes no files.

    The error line must contain each string in `expected`.
    """
    before = _tree(root)
    ended = await _run(service, arguments, root, fork=fork)
    shown = f"{' '.join(arguments)}\n{ended}"
    assert ended.code == 2, shown
    assert len(ended.err.strip().splitlines()) == 1, f"expected exactly one line on stderr: {shown}"
    assert ended.out == "", shown
    for words in about:
        assert words in ended.err, f"the error does not mention {words!r}: {shown}"
    assert _tree(root) == before, f"the node modified files: {shown}"


def _prepared(service: Service, root: Path) -> tuple[Cluster, list[str]]:
    """Prepare a cluster in `root` without starting it. Return it and the flags of node 0."""
    root.mkdir(parents=True, exist_ok=True)
    cluster = service.cluster(root)
    cluster.prepare()
    return cluster, list(service.flags(cluster.views[0]))


def _with(flags: Sequence[str], flag: str, value: str) -> list[str]:
    """Return `flags` with `flag` set to `value`, replacing its value in either syntax."""
    changed = list(flags)
    for at, text in enumerate(changed):
        if text == flag:
            changed[at + 1] = value
            return changed
        if text.startswith(flag + "="):
            changed[at] = f"{flag}={value}"
            return changed
    return [*changed, f"{flag}={value}"]


async def bad_flags_are_refused(service: Service, root: Path) -> None:
    """Check that unknown flags, missing flags and invalid values stop the node from starting."""
    cluster, flags = _prepared(service, root)
    try:
        bind = cluster.views[0].bind(service.channels[0])
        missing = str(root / "no such file")
        wrong: tuple[tuple[list[str], str], ...] = (
            ([*flags, "--no_such_flag=1"], "no_such_flag"),
            ([], ""),
            (_with(flags, "--log_level", "nonsense"), "log_level"),
            (_with(flags, "--max_body_bytes", "-1"), "max_body_bytes"),
            (_with(flags, "--id", "../evil"), "--id"),
            ([text.replace(bind, "127.0.0.1:99999") for text in flags], "99999"),
            ([text.replace(bind, "127.0.0.1") for text in flags], ""),
            (_with(flags, service.file_flag, missing), service.file_flag),
        )
        for pair in zip(wrong[::2], wrong[1::2], strict=True):
            await asyncio.gather(*(_refuses(service, line, root, about) for line, about in pair))
    finally:
        cluster.close()


async def help_explains_every_flag(service: Service, root: Path) -> None:
    """Check that --help mentions the common flags and every flag that the tests use."""
    ended = await _run(service, ["--help"], root, fork=False)
    assert ended.code == 0, ended
    cluster, flags = _prepared(service, root)
    cluster.close()
    used = {text.partition("=")[0] for text in flags if text.startswith("--")}
    for flag in (*sorted(used), "--log_format", "--log_level", "--max_body_bytes"):
        assert flag in ended.out, f"--help does not mention {flag}"


async def a_peer_list_without_the_node_itself_is_refused(service: Service, root: Path) -> None:
    """Check that the peer list must include the node itself, where the service requires it."""
    if service.peers_flag is None:
        return
    cluster, flags = _prepared(service, root)
    try:
        view = cluster.views[0]
        own = {view.bind(channel) for channel in service.channels}
        at = next(i for i, t in enumerate(flags) if t.partition("=")[0] == service.peers_flag)
        listed = (flags[at].partition("=")[2] or flags[at + 1]).split(",")
        others = ",".join(address for address in listed if address not in own)
        await _refuses(service, _with(flags, service.peers_flag, others), root)
    finally:
        cluster.close()


async def a_taken_port_is_refused(service: Service, root: Path) -> None:
    """Check that the node reports a port that another process is using."""
    cluster, flags = _prepared(service, root)
    try:
        for channel in service.channels:
            host, _, port = cluster.views[0].bind(channel).rpartition(":")
            with socket.socket() as holder:
                # On Windows, this would let the node bind the port too.
                if sys.platform != "win32":
                    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                holder.bind((host, int(port)))
                holder.listen()
                await _refuses(service, flags, root, port, fork=False)
    finally:
        cluster.close()


async def a_foreign_data_directory_is_refused(service: Service, root: Path) -> None:
    """Check that a node does not start on a data directory written under another node ID."""
    cluster, flags = _prepared(service, root)
    try:
        node = cluster.nodes[0]
        cluster.start(0)
        await node.wait_url(cluster.url(0, "/healthz"), tls=cluster.tls)
        assert await node.terminate() == 0
        await _refuses(service, _with(flags, "--id", "somebody-else"), root)
    finally:
        cluster.close()


async def beyond_loopback_needs_a_secret(service: Service, root: Path) -> None:
    """Check that a node on a non-loopback address requires a cluster secret and tokens."""
    cluster, flags = _prepared(service, root)
    try:
        for channel in service.channels:
            own = cluster.views[0].bind(channel)
            wide = "0.0.0.0:" + own.rpartition(":")[2]
            await _refuses(service, [text.replace(own, wide) for text in flags], root)
        if service.scheme == "http":  # The secure store authenticates differently.
            (root / "secret").write_text("x" * 32, "ascii")
            own = cluster.views[0].bind("http")
            flags = [text.replace(own, "0.0.0.0:" + own.rpartition(":")[2]) for text in flags]
            flags.append(f"--cluster_secret_file={root / 'secret'}")
            await _refuses(service, flags, root, "--tokens_file")
    finally:
        cluster.close()


async def a_stop_is_clean_and_quick_and_restarts(service: Service, root: Path) -> None:
    """Check that SIGTERM and SIGINT stop a node quickly and cleanly, and that it restarts."""
    async with service.cluster(root) as cluster:
        target = Target(service, cluster)
        await target.find_writer()
        async with target.stream("/events") as (status, _):  # This must not delay the shutdown.
            assert status == 200
            began = time.monotonic()
            codes = await asyncio.gather(*(_stop(node) for node in cluster.nodes))
            took_s = time.monotonic() - began
        assert codes == [0] * service.size, f"exit codes {codes}\n{_logs(cluster)}"
        assert took_s < STOP_S + SLACK_S, f"shutdown took {took_s:.1f} s\n{_logs(cluster)}"
        await cluster.start_all()
        await target.find_writer()
        if hasattr(signal, "SIGSTOP"):  # On POSIX, also test Ctrl-C while the peers are down.
            for node in cluster.nodes[1:]:
                node.kill()
            os.kill(cluster.nodes[0].pid, signal.SIGINT)
            began = time.monotonic()
            code = await cluster.nodes[0].wait()
            assert code == 0, f"SIGINT: exit code {code}\n{_logs(cluster)}"
            took_s = time.monotonic() - began
            assert took_s < STOP_S + SLACK_S, f"SIGINT took {took_s:.1f} s\n{_logs(cluster)}"


async def _stop(node: NodeProcess) -> int:
    return await node.terminate()


def _logs(cluster: Cluster) -> str:
    return "\n".join(
        f"--- {n.name}\n" + "\n".join(n.output().splitlines()[-10:]) for n in cluster.nodes
    )


async def the_folder_runs_alone_from_a_path_with_spaces(service: Service, root: Path) -> None:
    """Check that a copy of the service directory runs by itself, from a path with spaces."""
    alone = root / "a copy elsewhere" / service.folder.name
    ignored = shutil.ignore_patterns("tests", "bench", "__pycache__", "data", ".*", "*.log")
    shutil.copytree(service.folder, alone, ignore=ignored)
    work = root / "work dir"
    cluster, flags = _prepared(service, work)
    log = root / "alone.log"
    environment = {"CLUSTER_SECRET": "", "PYTHONPATH": "", **service.env}
    command = [sys.executable, str(alone / service.main), *flags]
    try:
        with NodeProcess("alone", command, log=log, cwd=work, env=environment) as node:
            await node.wait_url(cluster.url(0, "/healthz"), tls=cluster.tls)
            assert await node.terminate() == 0
    finally:
        cluster.close()


CHECKS: Final = (
    bad_flags_are_refused,
    help_explains_every_flag,
    a_peer_list_without_the_node_itself_is_refused,
    a_taken_port_is_refused,
    a_foreign_data_directory_is_refused,
    beyond_loopback_needs_a_secret,
    a_stop_is_clean_and_quick_and_restarts,
    the_folder_runs_alone_from_a_path_with_spaces,
)
