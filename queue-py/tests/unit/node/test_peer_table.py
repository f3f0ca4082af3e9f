"""Tests of the warning about a peer that has stopped responding."""

import pytest

from message_queue.node.routing.peer_table import PeerTable


def test_only_a_silent_peer_with_an_open_link_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    table = PeerTable({1: "restarting", 2: "frozen"}, {})
    assert table.update_silent(frozenset({1}), connected={2})
    assert table.update_silent(frozenset({1, 2}), connected={2})
    assert caplog.messages == ["frozen has stopped responding"]
