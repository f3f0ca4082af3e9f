"""Tests of the log that shows requests at a human pace and is silent under load."""

import logging

import pytest

from nodekit.observability import explain, logs


@pytest.fixture
def send(monkeypatch, caplog):
    """Return a function that sends requests in virtual time, and counts the admitted ones."""
    now_s = [1000.0]
    monkeypatch.setattr(logs, "monotonic", lambda: now_s[0])
    caplog.set_level(logging.INFO)
    paced_log = logs.PacedLog(logging.getLogger("paced"))

    def send(count, interval_s, lines=1):
        admitted = 0
        for _ in range(count):
            now_s[0] += interval_s
            admitted += paced_log.admit(lines)
        return admitted

    return send


def test_pasted_block_and_slow_requests_are_all_logged(send, caplog):
    assert send(100, 0) == 100
    assert send(1000, 0.25) == 1000
    assert not caplog.messages


def test_load_causes_one_notice_and_then_silence_until_it_ends(send, caplog):
    assert send(1000, 0.001) == 100
    assert send(10_000, 0.1) == 0
    assert len(caplog.messages) == 1
    assert send(1, 2) + send(5, 0) == 6


def test_slow_requests_after_a_burst_are_logged_again(send):
    send(300, 0)
    assert send(20, 0.25) == 20


def test_repeated_bursts_stay_within_the_average(send):
    send(200, 0)
    assert sum(send(1, 2) + send(200, 0) for _ in range(10)) == 20 * logs.LINES_PER_S


def test_large_batch_is_omitted_and_leaves_no_debt(send):
    assert send(1, 1, lines=10_000) == 0
    assert send(1, 1) == 1


def test_lecture_level_has_no_limit(send, caplog):
    caplog.set_level(logs.LECTURE)
    assert send(1000, 0) == 1000


def test_flood_of_events_is_sampled_instead_of_silenced(send, caplog):
    explainer = explain.Explainer(logging.getLogger("events"), lambda *_, **__: None)
    for number in range(1281):  # Ten seconds.
        send(1, 1 / 128, lines=0)
        explainer.event(f"DENIED {number}")
    logged = [message for message in caplog.messages if message.startswith("DENIED")]
    assert len(logged) == logs.BURST_LINES + 10 * explain.MAX_LINES_PER_SECOND
