"""Writes whose client has lost the response and cancels them, on the virtual clock (guarantee 11).

In these tests, the key's home (the node that stores it) is "a", and its backup is "b".
"""

import pytest

from cache_support.replicated_cluster import LEASE_MS, ReplicatedCluster
from mesi_cache.core.directory import write_sessions
from mesi_cache.core.directory.idempotency import IdempotencyTable
from mesi_cache.core.directory.write_sessions import CANCELED, FORGOTTEN, session_key
from mesi_cache.core.messages import Replicate
from mesi_cache.core.records import Incr, Outcome, Write, WriteId
from mesi_cache.core.replication.detector import LONG_PAUSE_MS
from mesi_cache.core.step import Found, Unavailable, WriteResult

WRITE_ID = WriteId("session", 10)
NOT_APPLIED = WriteResult(Outcome("absent", 0))


@pytest.fixture
def cluster() -> ReplicatedCluster:
    return ReplicatedCluster("a", "b", "c")


@pytest.mark.parametrize("is_owner", [False, True])
def test_cancel_returns_the_outcome_that_reached_the_backup(
    cluster: ReplicatedCluster, is_owner: bool
) -> None:
    key = cluster.key_stored_by("a", "b")
    cluster.call("a" if is_owner else "c", key, Incr(1))
    cluster.submit("a", key, Incr(1), write_id=WRITE_ID)
    cluster.run_until(lambda: cluster.disks["b"].records[key].version == 2)
    cluster.crash("a")
    cluster.call("c", key, Incr(1))
    assert cluster.cancel("c", key, WRITE_ID) == WriteResult(Outcome("done", 2, b"2"))


def test_write_that_only_the_failed_home_logged_is_canceled(cluster: ReplicatedCluster) -> None:
    key = cluster.key_stored_by("a", "b")
    cluster.submit("a", key, Incr(1), write_id=WRITE_ID)
    cluster.run_until(lambda: any(isinstance(e.message, Replicate) for e in cluster.events))
    cluster.isolate("a")
    cluster.crash("a")
    cluster.reconnect("a")
    cluster.events.clear()
    cluster.start("a")
    cluster.run_until(cluster.is_in_sync)
    assert cluster.cancel("c", key, WRITE_ID) == NOT_APPLIED


@pytest.mark.parametrize("late_node", ["a", "c"])  # Node c owns the line.
def test_late_write_is_rejected_after_its_key_has_moved_back(
    cluster: ReplicatedCluster, late_node: str
) -> None:
    key = cluster.key_stored_by("a", "b")
    cluster.pause("a")
    assert cluster.cancel("c", key, WRITE_ID) == NOT_APPLIED
    cluster.resume("a")
    cluster.run_until(cluster.is_in_sync)
    cluster.call("c", key, Write(b'"newer"'))
    late_write = cluster.submit(late_node, key, Write(b'"late"'), write_id=WRITE_ID)
    cluster.run_until(lambda: late_write.response)
    assert late_write.response == Unavailable(True, CANCELED)
    found = cluster.call("b", key)
    assert isinstance(found, Found)
    assert found.value == b'"newer"'


def test_node_distrusts_requests_only_right_after_a_long_pause(cluster: ReplicatedCluster) -> None:
    replication = cluster.nodes["a"].machine.replication
    after_short_pause_ms = cluster.now_ms + 10 * LEASE_MS
    assert not replication.may_have_old_requests(after_short_pause_ms)
    after_long_pause_ms = after_short_pause_ms + 2 * LONG_PAUSE_MS
    assert replication.may_have_old_requests(after_long_pause_ms)
    assert not replication.may_have_old_requests(after_long_pause_ms + LEASE_MS)


def test_only_the_latest_write_of_a_session_is_stored() -> None:
    table = IdempotencyTable()
    for number in range(1, 11):
        table.add(session_key(WriteId("session", number)), 0, 0, Outcome("done", number))
    older = session_key(WriteId("session", 9))
    assert not table.restore(older.name, older.fingerprint, 1, Outcome("done", 9))
    restored = IdempotencyTable(table.rows())
    assert (len(restored.rows()), restored.sessions.outcome(WRITE_ID, 0)) == (
        1,
        Outcome("done", 10),
    )


def test_sessions_are_limited_in_number_and_age(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_sessions, "MAX_SESSIONS", 3)
    table = IdempotencyTable()
    for name in "abcde":
        table.add(session_key(WriteId(name, 1)), 0, 0, Outcome("done", 1))
    assert [name[-1] for name in table.sessions.entries] == ["c", "d", "e"]
    later_ms = write_sessions.SESSION_RETENTION_MS + 1
    table.add(session_key(WriteId("f", 1)), later_ms, later_ms, Outcome("done", 1))
    assert len(table.sessions.entries) == 1


def test_forgotten_write_is_unknown_until_it_would_have_expired(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(write_sessions, "MAX_SESSIONS", 2)
    table = IdempotencyTable()
    for time_ms, name in enumerate("abc"):
        table.add(session_key(WriteId(name, 1)), time_ms, time_ms, Outcome("done", 1))
    for sessions in (table.sessions, IdempotencyTable(table.rows()).sessions):
        assert sessions.outcome(WriteId("a", 1), 3) == FORGOTTEN
        assert sessions.outcome(WriteId("b", 1), 3) == Outcome("done", 1)
        assert sessions.outcome(WriteId("b", 2), 3) is None
        assert sessions.outcome(WriteId("a", 1), write_sessions.SESSION_RETENTION_MS + 1) is None


@pytest.mark.parametrize("event", ["nothing", "failover", "keys return"])
def test_cancel_of_a_forgotten_write_fails(
    cluster: ReplicatedCluster, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    monkeypatch.setattr(write_sessions, "MAX_SESSIONS", 2)
    key = cluster.key_stored_by("a", "b")
    if event == "keys return":  # Node a then receives only the entries that b has kept.
        cluster.crash("a")
        cluster.call("c", key, Incr(1))
    for write_id in (WRITE_ID, WriteId("second", 1), WriteId("third", 1)):
        write = cluster.submit("c", key, Incr(1), write_id=write_id)
        cluster.run_until(lambda write=write: write.response)
    if event == "failover":
        cluster.crash("a")
        cluster.call("c", key, Incr(1))
    elif event == "keys return":
        cluster.start("a")
        cluster.run_until(cluster.is_in_sync)
    for _ in range(2):
        assert cluster.cancel("c", key, WRITE_ID) == Unavailable(True, FORGOTTEN.value.decode())
