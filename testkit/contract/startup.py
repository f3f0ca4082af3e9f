"""Contract checks for startup and shutdown.

A configuration error must produce one line on stderr and exit code 2. A shutdown must be clean and
fast.
"""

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

MAX_SHUTDOWN_S: Final = 5.0
EXIT_MARGIN_S: Final = 1.0 * TIMEOUT_SCALE  # Time for the process itself to exit on a busy machine.
EXIT_TIMEOUT_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class _ProcessResult:
    code: int
    stdout: str
    stderr: str


async def _run_until_exit(
    service: Service, arguments: Sequence[str], root: Path, *, fork: bool
) -> _ProcessResult:
    """Start a node that is expected to exit immediately, and return its result."""
    command = [sys.executable, str(service.directory / service.main), *arguments]
    inherited = {name: value for name, value in os.environ.items() if name != "CLUSTER_SECRET"}
    environment = {**inherited, **service.env}
    # Use a thread instead of an asyncio subprocess, whose transport could outlive this test's event
    # loop and cause a warning in a later test.
    try:
        return await asyncio.to_thread(_run_blocking, command, root, environment, fork)
    except subprocess.TimeoutExpired:
        raise AssertionError(f"the node did not exit: {' '.join(command)}") from None


def _run_blocking(
    command: list[str], root: Path, environment: Mapping[str, str], fork: bool
) -> _ProcessResult:
    with TemporaryFile() as stdout_file, TemporaryFile() as stderr_file:
        child = (
            forked.start(command, stdout_file, root, environment, stderr_file) if fork else None
        ) or Popen(
            command,
            cwd=root,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=stdout_file,
            stderr=stderr_file,
        )
        try:
            code = child.wait(EXIT_TIMEOUT_S * TIMEOUT_SCALE)
        finally:
            child.kill()
            child.wait(EXIT_TIMEOUT_S)
        stdout_file.seek(0)
        stderr_file.seek(0)
        return _ProcessResult(
            code, *(file.read().decode(errors="replace") for file in (stdout_file, stderr_file))
        )


def _snapshot_files(root: Path) -> dict[str, str]:
    """Return the digest of every file under `root`, and "" for every directory."""
    return {
        str(path.relative_to(root)): hashlib.sha256(path.read_bytes()).hexdigest()
        if path.is_file()
        else ""
        for path in sorted(root.rglob("*"))
    }


async def _assert_startup_fails(
    service: Service, arguments: Sequence[str], root: Path, *expected: str, fork: bool = True
) -> None:
    """Assert that the node exits with code 2, prints one error line and writes no files.

    The error line must contain each string in `expected`.
    """
    files_before = _snapshot_files(root)
    result = await _run_until_exit(service, arguments, root, fork=fork)
    summary = f"{' '.join(arguments)}\n{result}"
    assert result.code == 2, summary
    assert len(result.stderr.strip().splitlines()) == 1, (
        f"expected exactly one line on stderr: {summary}"
    )
    assert result.stdout == "", summary
    for substring in expected:
        assert substring in result.stderr, f"the error does not mention {substring!r}: {summary}"
    assert _snapshot_files(root) == files_before, f"the node modified files: {summary}"


def _prepare_cluster(service: Service, root: Path) -> tuple[Cluster, list[str]]:
    """Prepare a cluster in `root` without starting it. Return it and the flags of node 0."""
    root.mkdir(parents=True, exist_ok=True)
    cluster = service.cluster(root)
    cluster.prepare()
    return cluster, list(service.flags(cluster.views[0]))


def _with_flag(flags: Sequence[str], flag: str, value: str) -> list[str]:
    """Return `flags` with `flag` set to `value`, replacing its value in either syntax."""
    new_flags = list(flags)
    for index, argument in enumerate(new_flags):
        if argument == flag:
            new_flags[index + 1] = value
            return new_flags
        if argument.startswith(flag + "="):
            new_flags[index] = f"{flag}={value}"
            return new_flags
    return [*new_flags, f"{flag}={value}"]


async def invalid_flags_are_rejected(service: Service, root: Path) -> None:
    """Check that unknown flags, missing flags and invalid values stop the node from starting."""
    cluster, flags = _prepare_cluster(service, root)
    try:
        bind = cluster.views[0].bind(service.channels[0])
        missing_path = str(root / "no such file")
        # Each case has the arguments and a text that the error must contain. "" matches any error.
        cases: tuple[tuple[list[str], str], ...] = (
            ([*flags, "--no_such_flag=1"], "no_such_flag"),
            ([], ""),
            (_with_flag(flags, "--log_level", "nonsense"), "log_level"),
            (_with_flag(flags, "--max_body_bytes", "-1"), "max_body_bytes"),
            (_with_flag(flags, "--id", "../evil"), "--id"),
            ([flag.replace(bind, "127.0.0.1:99999") for flag in flags], "99999"),
            ([flag.replace(bind, "127.0.0.1") for flag in flags], ""),
            (_with_flag(flags, service.file_flag, missing_path), service.file_flag),
            (_with_flag(flags, "--peers", ""), "--peers"),
            ([*flags, "--data_dir="], "--data_dir"),
        )
        # Run the cases in pairs, which saves time without overloading the machine.
        for pair in zip(cases[::2], cases[1::2], strict=True):
            await asyncio.gather(
                *(
                    _assert_startup_fails(service, arguments, root, expected)
                    for arguments, expected in pair
                )
            )
    finally:
        cluster.close()


async def help_lists_flags(service: Service, root: Path) -> None:
    """Check that --help mentions the common flags and every flag that the tests use."""
    result = await _run_until_exit(service, ["--help"], root, fork=False)
    assert result.code == 0, result
    cluster, flags = _prepare_cluster(service, root)
    cluster.close()
    used_flags = {argument.partition("=")[0] for argument in flags if argument.startswith("--")}
    for flag in (*sorted(used_flags), "--log_format", "--log_level", "--max_body_bytes"):
        assert flag in result.stdout, f"--help does not mention {flag}"


async def peer_list_without_self_is_rejected(service: Service, root: Path) -> None:
    """Check that the peer list must include the node itself, where the service requires it."""
    if service.peers_flag is None:
        return
    cluster, flags = _prepare_cluster(service, root)
    try:
        view = cluster.views[0]
        own_addresses = {view.bind(channel) for channel in service.channels}
        flag_index = next(
            position
            for position, flag in enumerate(flags)
            if flag.partition("=")[0] == service.peers_flag
        )
        peer_addresses = (flags[flag_index].partition("=")[2] or flags[flag_index + 1]).split(",")
        other_addresses = ",".join(
            address for address in peer_addresses if address not in own_addresses
        )
        await _assert_startup_fails(
            service, _with_flag(flags, service.peers_flag, other_addresses), root
        )
    finally:
        cluster.close()


async def port_in_use_is_rejected(service: Service, root: Path) -> None:
    """Check that the node reports a port that another process is using."""
    cluster, flags = _prepare_cluster(service, root)
    try:
        for channel in service.channels:
            host, _, port = cluster.views[0].bind(channel).rpartition(":")
            with socket.socket() as occupying_socket:
                # On Windows, SO_REUSEADDR would let the node bind the port too.
                if sys.platform != "win32":
                    occupying_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                occupying_socket.bind((host, int(port)))
                occupying_socket.listen()
                await _assert_startup_fails(service, flags, root, port, fork=False)
    finally:
        cluster.close()


async def data_dir_of_other_node_is_rejected(service: Service, root: Path) -> None:
    """Check that a node does not start on a data directory written under another node ID."""
    cluster, flags = _prepare_cluster(service, root)
    try:
        node = cluster.nodes[0]
        cluster.start(0)
        await node.wait_url(cluster.url(0, "/healthz"), tls=cluster.tls)
        assert await node.terminate() == 0
        await _assert_startup_fails(service, _with_flag(flags, "--id", "other-node"), root)
    finally:
        cluster.close()


async def data_dir_is_private(service: Service, root: Path) -> None:
    """Check that every start keeps other users out of the data directory."""
    cluster, _ = _prepare_cluster(service, root)
    directory = cluster.views[0].data_dir
    try:
        for _ in ("new", "existing"):
            await cluster.start_all()
            assert sys.platform == "win32" or directory.stat().st_mode & 0o777 == 0o700
            cluster.power_cut()
            directory.chmod(0o755)
    finally:
        cluster.close()


async def non_loopback_address_requires_secrets(service: Service, root: Path) -> None:
    """Check that a node on a non-loopback address requires credentials."""
    cluster, flags = _prepare_cluster(service, root)
    try:
        for channel in service.channels:
            address = cluster.views[0].bind(channel)
            wildcard = "0.0.0.0:" + address.rpartition(":")[2]
            await _assert_startup_fails(
                service, [flag.replace(address, wildcard) for flag in flags], root
            )
    finally:
        cluster.close()


async def shutdown_is_clean_and_fast(service: Service, root: Path) -> None:
    """Check that SIGTERM and SIGINT stop a node quickly and cleanly, and that it restarts."""
    async with service.cluster(root) as cluster:
        target = Target(service, cluster)
        await target.find_writer()
        # An open event stream must not delay the shutdown.
        async with target.stream("/events") as (status, _):
            assert status == 200
            started = time.monotonic()
            exit_codes = await asyncio.gather(*(node.terminate() for node in cluster.nodes))
            elapsed_s = time.monotonic() - started
        assert exit_codes == [0] * service.size, (
            f"exit codes {exit_codes}\n{_format_log_tails(cluster)}"
        )
        assert elapsed_s < MAX_SHUTDOWN_S + EXIT_MARGIN_S, (
            f"shutdown took {elapsed_s:.1f} s\n{_format_log_tails(cluster)}"
        )
        await cluster.start_all()
        await target.find_writer()
        if hasattr(signal, "SIGSTOP"):  # On POSIX, also test Ctrl-C while the peers are down.
            for node in cluster.nodes[1:]:
                node.kill()
            os.kill(cluster.nodes[0].pid, signal.SIGINT)
            started = time.monotonic()
            exit_code = await cluster.nodes[0].wait()
            assert exit_code == 0, f"SIGINT: exit code {exit_code}\n{_format_log_tails(cluster)}"
            elapsed_s = time.monotonic() - started
            assert elapsed_s < MAX_SHUTDOWN_S + EXIT_MARGIN_S, (
                f"SIGINT took {elapsed_s:.1f} s\n{_format_log_tails(cluster)}"
            )


def _format_log_tails(cluster: Cluster) -> str:
    return "\n".join(
        f"--- {node.name}\n" + "\n".join(node.output().splitlines()[-10:]) for node in cluster.nodes
    )


async def service_runs_standalone(service: Service, root: Path) -> None:
    """Check that a copy of the service directory runs by itself, from a path with spaces."""
    copy = root / "a copy elsewhere" / service.directory.name
    ignored = shutil.ignore_patterns("tests", "bench", "__pycache__", "data", ".*", "*.log")
    shutil.copytree(service.directory, copy, ignore=ignored)
    work_dir = root / "work dir"
    cluster, flags = _prepare_cluster(service, work_dir)
    log = root / "alone.log"
    environment = {"CLUSTER_SECRET": "", "PYTHONPATH": "", **service.env}
    command = [sys.executable, str(copy / service.main), *flags]
    try:
        with NodeProcess("alone", command, log=log, cwd=work_dir, env=environment) as node:
            await node.wait_url(cluster.url(0, "/healthz"), tls=cluster.tls)
            assert await node.terminate() == 0
    finally:
        cluster.close()


CHECKS: Final = (
    invalid_flags_are_rejected,
    help_lists_flags,
    peer_list_without_self_is_rejected,
    port_in_use_is_rejected,
    data_dir_of_other_node_is_rejected,
    data_dir_is_private,
    non_loopback_address_requires_secrets,
    shutdown_is_clean_and_fast,
    service_runs_standalone,
)
