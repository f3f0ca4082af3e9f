"""Tests of the warning about a peer that has stopped responding."""

import pytest

from message_queue.node.routing.peer_table import PeerTable


def test_silent_peer_is_logged_unless_it_is_restarting(caplog: pytest.LogCaptureFixture) -> None:
    table = PeerTable({1: "restarting", 2: "frozen"}, {})
    assert table.update_silent(frozenset({1}), is_restarting=lambda peer: peer == 1)
    assert table.update_silent(frozenset({1, 2}), is_restarting=lambda peer: peer == 1)
    assert caplog.messages == ["frozen has stopped responding"]
