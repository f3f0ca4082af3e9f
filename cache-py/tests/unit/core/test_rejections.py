"""Calls that fail fast, with a reason, when a home or its store is unavailable."""

from __future__ import annotations

from cache_support.manual_network import LittleNet
from mesi_cache.core.messages import NoData
from mesi_cache.core.records import Cas, Delete, Incr, Outcome, Record, Write
from mesi_cache.core.step import Found, Unavailable, WriteResult

REASON = "no connection to a"
UNREACHABLE = Unavailable(True, f"The key's home is not responding: {REASON}")


def mark_unreachable(net: LittleNet, name: str, home: str) -> None:
    step = net.step()
    net.machines[name].cache.mark_home_unreachable(step, home, REASON)
    net.execute(name, step)


def test_only_calls_that_need_unreachable_home_fail() -> None:
    net = LittleNet("a", "b")
    cached, other, local = net.key_of("a"), net.key_of("a", 1), net.key_of("b")
    net.ask("b", cached, Write(b"1"))
    net.flow()
    mark_unreachable(net, "b", "a")
    assert net.answers[net.ask("b", cached)] == Found(
        b"1", 1, "M", True
    )  # The lease is still valid.
    for key, operation in (
        (cached, Write(b"2")),
        (other, None),
        (other, Incr(1)),
        (cached, Delete()),
    ):
        assert net.answers[net.ask("b", key, operation)] == UNREACHABLE
    assert net.answers[net.ask("b", local, Write(b"1"))] == WriteResult(Outcome("done", 1))
    assert not any(net.wires.values())
    net.machines["b"].cache.mark_home_reachable("a")
    retry = net.ask("b", other, Write(b"3"))
    net.flow()
    assert net.answers[retry] == WriteResult(Outcome("done", 1))


def test_pending_calls_fail_indefinitely_only_if_sent() -> None:
    net = LittleNet("a", "b")
    owned, other = net.key_of("a"), net.key_of("a", 1)
    net.ask("b", owned, Write(b"1"))
    net.flow()
    sent = net.ask("b", owned, Write(b"2"))  # Its Backup is in flight.
    requested, reads, queued = (net.ask("b", other, o) for o in (Write(b"1"), None, Write(b"3")))
    mark_unreachable(net, "b", "a")
    assert [net.answers[call].definite for call in (sent, requested, reads, queued)] == [
        False,
        False,
        True,
        True,
    ]
    net.machines["b"].cache.mark_home_reachable("a")
    net.flow()
    late = net.ask("b", owned)
    net.flow()
    assert net.answers[late].value == b"2"  # The write was applied after all.


def test_store_error_is_reported_after_retries() -> None:
    net = LittleNet("a", "b")
    key = net.key_of("a")
    net.memory["a"][key] = Record(b"1", 1)
    net.store_error = "wrong password"
    early, write = net.ask("b", key), net.ask("b", key, Cas(1, b"2"))
    net.deliver("b", "a")
    net.deliver("a", "b", NoData)
    assert early not in net.answers
    while early not in net.answers or write not in net.answers:
        assert net.now_ms < 4_000, "the call waited for the general timeout"
        net.pass_time(100)
        net.flow()
    assert net.answers[early] == Unavailable(True, "wrong password")
    # Definite, because it was never sent.
    assert net.answers[write] == Unavailable(True, "wrong password")
    sent = net.ask("b", net.key_of("a", 1), Incr(1))
    while sent not in net.answers:
        net.pass_time(100)
        net.flow()
    assert net.answers[sent] == Unavailable(False, "wrong password")
    brief = net.ask("b", key)
    net.flow()
    net.store_error = ""
    net.pass_time(200)
    net.flow()
    assert net.answers[brief].value == b"1"


def test_full_disk_rejects_writes_definitely_and_serves_reads() -> None:
    net = LittleNet("a", "b")
    owned, other = net.key_of("a"), net.key_of("a", 1)
    net.ask("b", owned, Write(b"1"))
    net.flow()
    net.machines["a"].directory.write_block_reason = "the disk is full"
    calls = [net.ask("b", key, Write(b"2")) for key in (owned, other)]
    duplicates = list(net.wires["b", "a"])
    net.flow()
    assert [net.answers[call] for call in calls] == [Unavailable(True, "the disk is full")] * 2
    read = net.ask("b", owned)
    net.flow()
    assert net.answers[read] == Found(b"1", 1, "E", False)
    net.machines["a"].directory.write_block_reason = ""
    for message in duplicates:
        net.receive("b", "a", message)
    net.flow()
    assert net.memory["a"] == {owned: Record(b"1", 1)}


def test_full_disk_rejects_nothing_before_record_is_loaded() -> None:
    net = LittleNet("a", "b")
    net.machines["a"].directory.write_block_reason = "the disk is full"
    net.store_error = "the old home has not handed over the key"
    call = net.ask("b", net.key_of("a"), Write(b"1"))
    net.flow()
    assert call not in net.answers
