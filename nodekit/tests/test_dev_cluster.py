"""Tests for the port selection, failures and log output of the development cluster."""

import asyncio
import socket
from pathlib import Path

import pytest

from nodekit.cli import dev_cluster
from nodekit.observability import background_output
from nodekit.system import process


def _plan(port: int, count: int, _: Path) -> list[dev_cluster.NodeSpec]:
    return [dev_cluster.NodeSpec(f"n{index}", (port + index,), ()) for index in range(count)]


def test_port_range_moves_when_one_port_is_in_use() -> None:
    cluster = dev_cluster.ClusterSpec(package="some_service", plan=_plan, example_command="")
    with socket.create_server((dev_cluster.HOST, 0)) as listener:
        port = listener.getsockname()[1]
        first_port = dev_cluster.find_free_ports(cluster, port - 1, 3)
        assert first_port is not None
        assert first_port > port
        assert (first_port - (port - 1)) % 100 == 0


async def test_failure_to_start_a_process_is_raised_unwrapped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background_output, "start", lambda _: None)
    monkeypatch.setattr(process, "create_stop_event", asyncio.Event)
    cluster = dev_cluster.ClusterSpec(package="some_service", plan=_plan, example_command="")
    with socket.create_server((dev_cluster.HOST, 0)) as listener:
        nodes = _plan(listener.getsockname()[1], 1, tmp_path)
        with pytest.raises((FileNotFoundError, NotADirectoryError)):  # The second is Windows's.
            await dev_cluster.run_nodes(cluster, nodes, tmp_path / "missing", (), lambda: None)


def test_log_line_shows_time_node_and_escaped_message(capsys: pytest.CaptureFixture[str]) -> None:
    printer = dev_cluster.LogPrinter("node1", 6, "cyan")
    printer.print_line("2026-01-02T03:04:05.678+00:00 WARNING [node1] disk\\x1b is full \x1b[2J")
    printer.print_line("Traceback (most recent call last):")
    log_line, traceback_line = capsys.readouterr().out.splitlines()
    assert log_line.endswith(":04:05 node1   disk\\x1b is full \\x1b[2J")
    assert traceback_line.endswith(" node1   Traceback (most recent call last):")
