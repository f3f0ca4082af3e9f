"""Tests for the port selection and log output of the development cluster."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from nodekit.cli import dev_cluster


def _plan(port: int, count: int, _: Path) -> list[dev_cluster.NodeSpec]:
    return [dev_cluster.NodeSpec(f"n{place}", (port + place,), ()) for place in range(count)]


def test_nodes_move_on_together_when_one_of_their_ports_is_taken() -> None:
    cluster = dev_cluster.ClusterSpec(package="some_service", plan=_plan, example_command="")
    with socket.create_server((dev_cluster.HOST, 0)) as taken:
        port = taken.getsockname()[1]
        first = dev_cluster.free_port(cluster, port - 1, 3)
        assert first is not None
        assert first > port
        assert (first - (port - 1)) % 100 == 0


def test_a_nodes_lines_say_when_who_and_what(capsys: pytest.CaptureFixture[str]) -> None:
    voice = dev_cluster.LogStyle("node1", 6, "cyan")
    voice.print_line("2026-01-02T03:04:05.678+00:00 WARNING [node1] disk\\x1b is full \x1b[2J")
    voice.print_line("Traceback (most recent call last):")
    first, second = capsys.readouterr().out.splitlines()
    assert first.endswith(":04:05 node1   disk\\x1b is full \\x1b[2J")
    assert second.endswith(" node1   Traceback (most recent call last):")
