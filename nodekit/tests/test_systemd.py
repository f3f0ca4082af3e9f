"""Tests of a start under systemd. deploy/tests/test_machines.py uses the real systemd."""

import os
import socket
import sys
from collections.abc import Iterator

import pytest

from nodekit.config.addresses import Address
from nodekit.system import process, systemd

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="systemd runs only on Linux")


@pytest.fixture
def manager(monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """Yield the socket that receives the notifications."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.bind("")  # Linux chooses an abstract name.
        receiver.setblocking(False)
        monkeypatch.setenv("NOTIFY_SOCKET", f"@{receiver.getsockname()[1:].decode()}")
        yield receiver
    monkeypatch.undo()
    systemd.attach()


def bind_foreign_address() -> int:
    with process.bind(Address("192.0.2.1", 8000), "--addr"):
        return 0


def test_missing_address_is_temporary_only_under_systemd(
    manager: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process, "ADDRESS_WAIT_S", 0.0)
    assert process.run_main(bind_foreign_address) == process.EXIT_TEMPFAIL
    assert b"192.0.2.1" in manager.recv(4096)
    assert "NOTIFY_SOCKET" not in os.environ
    assert process.run_main(bind_foreign_address) == 2


def test_embedded_node_does_not_report_for_its_host_program(manager: socket.socket) -> None:
    systemd.report_started("listening")
    with pytest.raises(BlockingIOError):
        manager.recv(4096)


def test_status_cannot_add_an_assignment(manager: socket.socket) -> None:
    systemd.attach()
    systemd.report_status("a peer's text\nREADY=1")
    assert len(manager.recv(4096).splitlines()) == 1
