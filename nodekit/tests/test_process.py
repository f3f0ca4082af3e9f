"""Tests for process setup: the data directory, ports, descriptors, logging and metrics."""

import errno
import json
import logging
import socket
import subprocess
import sys
from pathlib import Path
from unittest import mock

import msgspec
import pytest

from nodekit.cli import supervisor
from nodekit.config.addresses import Address
from nodekit.config.settings import ConfigError
from nodekit.observability import logs
from nodekit.observability.metrics import Latency, format_prometheus
from nodekit.system import process
from nodekit.system.data_dir import DamagedIdentityError, DataDir, stored_identity
from nodekit.system.process_control import command_output


class Identity(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    node_id: str


def open_as(path: Path, node_id: str) -> DataDir[Identity]:
    def check_identity(stored: Identity) -> str | None:
        return None if stored.node_id == node_id else f"belongs to {stored.node_id}"

    return DataDir.open(path, Identity, check_identity)


def test_data_dir_belongs_to_one_node_and_one_process(tmp_path: Path) -> None:
    path = tmp_path / "a" / "b"
    data_dir = open_as(path, "n1")
    assert data_dir.identity is None
    data_dir.claim(Identity("n1"))
    with pytest.raises(ConfigError, match="in use by another process"):
        open_as(path, "n1")
    data_dir.close()
    with pytest.raises(ConfigError, match="belongs to n1"):
        open_as(path, "n2")
    reopened = open_as(path, "n1")
    assert reopened.identity == Identity("n1")
    reopened.close()
    (path / "identity.json").write_text("{")
    with pytest.raises(ConfigError, match=r"cannot parse .*identity\.json"):
        open_as(path, "n1")


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no file modes")
def test_data_dir_is_made_private_unless_it_is_shared(tmp_path: Path) -> None:
    tmp_path.chmod(0o2775)
    open_as(tmp_path, "n1").close()
    assert tmp_path.stat().st_mode & 0o777 == 0o700
    tmp_path.chmod(0o1777)
    with pytest.raises(ConfigError, match="shared with other users"):
        open_as(tmp_path, "n1")
    assert tmp_path.stat().st_mode & 0o7777 == 0o1777


def test_flipped_bit_never_changes_the_identity(tmp_path: Path) -> None:
    file = tmp_path / "identity.json"
    file.write_text('{"node_id":"n1"}\n')  # The format of earlier releases.
    data_dir = open_as(tmp_path, "n1")
    data_dir.add_identity_checksum()
    data_dir.close()
    assert stored_identity(tmp_path, Identity) == Identity("n1")
    content = file.read_bytes()
    for bit in range(8 * len(content)):
        file.write_bytes((int.from_bytes(content) ^ 1 << bit).to_bytes(len(content)))
        with pytest.raises(DamagedIdentityError, match=r"identity\.json"):
            stored_identity(tmp_path, Identity)


def test_lack_of_descriptors_is_not_a_damaged_identity(tmp_path: Path) -> None:
    error = OSError(errno.EMFILE, "Too many open files")
    with (
        mock.patch.object(Path, "open", side_effect=error),
        pytest.raises(ConfigError, match="Too many open files") as raised,
    ):
        stored_identity(tmp_path, Identity)
    assert not isinstance(raised.value, DamagedIdentityError)


def test_incarnation_increases_even_if_clock_goes_back(tmp_path: Path) -> None:
    directory = open_as(tmp_path, "n1")
    assert [directory.next_incarnation(ms) for ms in (1000, 500, 2000)] == [1000, 1001, 2000]
    directory.close()


def test_bind_error_names_flag_and_address() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = Address("127.0.0.1", listener.getsockname()[1])
        with pytest.raises(process.PortInUseError, match=f"--addr: {address} is already in use"):
            process.bind(address, "--addr")
    with pytest.raises(ConfigError, match="--addr: cannot"):
        process.bind(Address("192.0.2.1", 1), "--addr")


@pytest.mark.parametrize(
    ("host", "resolved", "bound"),
    [
        ("localhost", ["::1", "127.0.0.1"], "127.0.0.1"),
        ("localhost", ["127.0.0.1", "::1"], "127.0.0.1"),
        ("localhost", ["::1"], "::1"),
        ("node1.example", ["::1", "127.0.0.1"], "::1"),
    ],
)
def test_bind_prefers_ipv4_only_for_localhost(host: str, resolved: list[str], bound: str) -> None:
    results = [socket.getaddrinfo(ip, 8000, type=socket.SOCK_STREAM)[0] for ip in resolved]
    with (
        mock.patch("socket.getaddrinfo", return_value=results),
        mock.patch("socket.socket") as new_socket,  # The machine may have no IPv6.
    ):
        process.bind(Address(host, 8000), "--addr")
    assert new_socket.return_value.bind.call_args.args[0][:2] == (bound, 8000)


@pytest.mark.cluster
@pytest.mark.full
def test_tool_output_in_another_code_page_is_read() -> None:
    # The byte 0x81 is "ü" in code page 850, and is invalid in UTF-8 and in code page 1252.
    script = r"import sys; sys.stdout.buffer.write(b'f\x81r 127.0.0.1:8000')"
    assert command_output([sys.executable, "-c", script]).split()[1] == "127.0.0.1:8000"


@pytest.mark.cluster
@pytest.mark.full
def test_process_table_with_localized_dates_is_read() -> None:
    script = r"import sys; sys.stdout.buffer.write(b'1 0 S Mo  1 M\x81r 12:00:00 2027')"
    popen = subprocess.Popen
    with mock.patch("subprocess.Popen") as start:
        start.side_effect = lambda _, **options: popen([sys.executable, "-c", script], **options)
        assert list(supervisor._run_ps()) == [1]


def test_config_error_prints_one_line_and_exits_with_2(capsys: pytest.CaptureFixture[str]) -> None:
    def run() -> int:
        raise ConfigError("--addr: what\nis this")

    assert process.run_main(run) == 2
    assert capsys.readouterr().err == "main.py: error: --addr: what\\x0ais this\n"


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no descriptor limit")
@pytest.mark.parametrize(
    ("soft", "hard", "requested", "max_connections"),
    [
        (1024, 1 << 20, 1 << 16, 49152),
        (1024, 1024, None, 768),  # None means that the limit is left unchanged.
        (1 << 17, 1 << 17, None, 98304),
        (256, None, 1 << 16, 49152),  # There is no hard limit.
    ],
)
def test_descriptor_limit_is_raised_with_a_reserve(
    soft: int,
    hard: int | None,
    requested: int | None,
    max_connections: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hard = hard or pytest.importorskip("resource").RLIM_INFINITY
    limits_set: list[int] = []
    monkeypatch.setattr("resource.getrlimit", lambda _: (soft, hard))
    monkeypatch.setattr("resource.setrlimit", lambda _, limits: limits_set.append(limits[0]))
    assert process.raise_descriptor_limit() == max_connections
    assert limits_set == ([requested] if requested else [])


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_log_record_is_a_single_line(log_format: str, capsys: pytest.CaptureFixture[str]) -> None:
    root = logging.getLogger()
    saved_config = root.handlers[:], root.level
    try:
        logs.configure("n1", log_format, "info")
        logging.getLogger("a").info("key=%s", "x\r\ny\x1b[2J")
        logging.getLogger("a").debug("nothing")
    finally:
        root.handlers[:], root.level = saved_config
    (line,) = capsys.readouterr().err.splitlines()
    if log_format == "json":
        assert json.loads(line)["node"] == "n1"
    else:
        assert line.endswith(r"INFO    [n1] key=x\x0d\x0ay\x1b[2J")


def test_repeated_log_message_is_rate_limited() -> None:
    rate_limiter = logs.RateLimitedLogger(interval_s=60)
    lines = [rate_limiter.filter("refused", now_s) for now_s in (0, 1, 2, 61, 62)]
    assert lines == ["refused", None, None, "refused (repeated 2 more times)", None]


def test_prometheus_output_matches_values() -> None:
    latency = Latency()
    for ms in range(100):
        latency.observe(ms)
    values = {
        "hits": 3,
        "lines": 2,
        "id": "n1",
        "states": {"M": 1},
        "latency_ms": {"hit": latency.percentiles()},
    }
    labels = {"states": ("state",), "latency_ms": ("of", "quantile")}
    text = format_prometheus(
        "cache", values, gauges=("lines", "latency_ms"), labels=labels
    ).decode()
    for line in (
        "cache_hits_total 3.0",
        "cache_lines 2.0",
        'cache_states_total{state="M"} 1.0',
        'cache_latency_ms{of="hit",quantile="p95"} 95.0',
    ):
        assert f"\n{line}\n" in text
    assert "n1" not in text
