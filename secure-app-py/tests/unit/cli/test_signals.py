"""Tests of SIGHUP, which reloads files, or stops the node if its terminal has closed."""

import asyncio
import os
import signal
import sys

import pytest

from secure_store import server

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGHUP")


@pytest.mark.parametrize(
    ("had_terminal", "terminal_closed", "uses_nohup", "should_stop"),
    [
        (False, False, False, False),  # A background service.
        (True, False, False, False),  # `kill -HUP` while the terminal is open.
        (True, True, False, True),
        (True, True, True, False),
    ],
)
async def test_sighup_stops_node_only_if_terminal_is_gone(
    monkeypatch: pytest.MonkeyPatch,
    had_terminal: bool,
    terminal_closed: bool,
    uses_nohup: bool,
    should_stop: bool,
) -> None:
    stop, reloaded = asyncio.Event(), asyncio.Event()
    previous_handler = signal.signal(
        signal.SIGHUP, signal.SIG_IGN if uses_nohup else signal.SIG_DFL
    )
    try:
        monkeypatch.setattr(os, "isatty", lambda _: had_terminal)
        server.install_sighup_handler(stop, reloaded.set)
        monkeypatch.setattr(os, "isatty", lambda _: had_terminal and not terminal_closed)
        os.kill(os.getpid(), signal.SIGHUP)
        expected_event = stop if should_stop else reloaded
        await asyncio.wait_for(expected_event.wait(), 20)
        assert (stop.is_set(), reloaded.is_set()) == (should_stop, not should_stop)
    finally:
        asyncio.get_running_loop().remove_signal_handler(signal.SIGHUP)
        signal.signal(signal.SIGHUP, previous_handler)
