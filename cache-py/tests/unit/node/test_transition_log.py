"""Tests of the format and rate limit of the log of MESI state transitions."""

import hashlib
import logging

import pytest

from mesi_cache.core.step import Transition
from mesi_cache.node.transition_log import TransitionLogger
from mesi_cache.vendor.nodekit.observability import logs


def test_transitions_are_rate_limited(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = [100.0]
    monkeypatch.setattr(logs, "monotonic", lambda: now_s[0])
    caplog.set_level(logging.INFO)
    published = []
    logger = TransitionLogger(lambda *_, **fields: published.append(fields["key"]))
    for number in range(logs.BURST_LINES + 25):
        logger.log_transition(Transition(f"k{number}", "S", "I", "inv", "nodeA"))
    assert caplog.messages[0] == "INVALIDATE key=k0 S->I from=nodeA"
    assert len(caplog.messages) == logs.BURST_LINES + 1  # The last line announces the pause.
    now_s[0] += 1
    logger.log_transition(Transition("next", "M", "S", "fetch_keep", ""))
    assert caplog.messages[-1] == "DOWNGRADE key=next M->S"
    assert len(published) == logs.BURST_LINES + 26  # Events are not rate limited.


@pytest.mark.parametrize("prefix", ["", "django::1:django.contrib.sessions.cache"])
def test_session_ids_are_not_logged(caplog: pytest.LogCaptureFixture, prefix: str) -> None:
    caplog.set_level(logging.INFO)
    key = f"{prefix}3f9a0c17d2b84e65"
    TransitionLogger(lambda *_, **fields: None).log_transition(Transition(key, "S", "I", "inv", ""))
    digest = hashlib.sha256(key.encode()).hexdigest()[:12]
    assert caplog.messages == [f"INVALIDATE key=sha256:{digest} S->I"]
