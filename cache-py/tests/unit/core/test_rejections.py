"""Calls that fail fast, with a reason, when a home or its store is unavailable.

A key's *home* is the node that stores it. The first argument of `Unavailable` is `definite`, which
is true if the call had no effect and will not take effect later.
"""

from cache_support.manual_network import ManualNetwork
from mesi_cache.core.messages import NoData
from mesi_cache.core.records import Cas, Delete, Incr, Outcome, Record, Write
from mesi_cache.core.step import Found, Unavailable, WriteResult

REASON = "no connection to a"
UNREACHABLE = Unavailable(True, f"The key's home is not responding: {REASON}")


def mark_unreachable(net: ManualNetwork, name: str, home: str) -> None:
    step = net.step()
    net.machines[name].set_link_error(step, home, REASON)
    net.execute(name, step)


def test_only_calls_that_need_unreachable_home_fail() -> None:
    net = ManualNetwork("a", "b")
    cached, uncached, local = (
        net.key_with_home("a"),
        net.key_with_home("a", 1),
        net.key_with_home("b"),
    )
    net.submit("b", cached, Write(b"1"))
    net.deliver_all()
    mark_unreachable(net, "b", "a")
    # The lease is still valid, so the cached copy is served.
    assert net.responses[net.submit("b", cached)] == Found(b"1", 1, "M", True)
    for key, operation in (
        (cached, Write(b"2")),
        (uncached, None),
        (uncached, Incr(1)),
        (cached, Delete()),
    ):
        assert net.responses[net.submit("b", key, operation)] == UNREACHABLE
    assert net.responses[net.submit("b", local, Write(b"1"))] == WriteResult(Outcome("done", 1))
    assert not any(net.in_flight.values())
    net.machines["b"].set_link_error(net.step(), "a", "")
    retry = net.submit("b", uncached, Write(b"3"))
    net.deliver_all()
    assert net.responses[retry] == WriteResult(Outcome("done", 1))


def test_pending_calls_have_unknown_outcome_only_if_sent() -> None:
    net = ManualNetwork("a", "b")
    owned, uncached = net.key_with_home("a"), net.key_with_home("a", 1)
    net.submit("b", owned, Write(b"1"))
    net.deliver_all()
    # The OwnerWrite message that sends this write to the home is in flight.
    sent = net.submit("b", owned, Write(b"2"))
    requested, read, queued = (
        net.submit("b", uncached, operation) for operation in (Write(b"1"), None, Write(b"3"))
    )
    mark_unreachable(net, "b", "a")
    assert [net.responses[call].definite for call in (sent, requested, read, queued)] == [
        False,
        False,
        True,
        True,
    ]
    net.machines["b"].set_link_error(net.step(), "a", "")
    net.deliver_all()
    later_read = net.submit("b", owned)
    net.deliver_all()
    assert net.responses[later_read].value == b"2"  # The write was applied after all.


def test_store_error_is_reported_after_retries() -> None:
    net = ManualNetwork("a", "b")
    key = net.key_with_home("a")
    net.memory["a"][key] = Record(b"1", 1)
    net.store_error = "wrong password"
    read, write = net.submit("b", key), net.submit("b", key, Cas(1, b"2"))
    net.deliver("b", "a")
    net.deliver("a", "b", NoData)
    assert read not in net.responses
    while read not in net.responses or write not in net.responses:
        assert net.now_ms < 4_000, "the call waited for the general timeout"
        net.advance(100)
        net.deliver_all()
    assert net.responses[read] == Unavailable(True, "wrong password")
    # The failure is definite, because the write was queued behind the read and never sent.
    assert net.responses[write] == Unavailable(True, "wrong password")
    sent = net.submit("b", net.key_with_home("a", 1), Incr(1))
    while sent not in net.responses:
        net.advance(100)
        net.deliver_all()
    assert net.responses[sent] == Unavailable(False, "wrong password")
    read_during_brief_outage = net.submit("b", key)
    net.deliver_all()
    net.store_error = ""
    net.advance(200)
    net.deliver_all()
    assert net.responses[read_during_brief_outage].value == b"1"


def test_full_disk_rejects_writes_definitely_and_serves_reads() -> None:
    net = ManualNetwork("a", "b")
    owned, uncached = net.key_with_home("a"), net.key_with_home("a", 1)
    net.submit("b", owned, Write(b"1"))
    net.deliver_all()
    net.machines["a"].directory.write_block_reason = "the disk is full"
    calls = [net.submit("b", key, Write(b"2")) for key in (owned, uncached)]
    duplicates = list(net.in_flight["b", "a"])
    net.deliver_all()
    assert [net.responses[call] for call in calls] == [Unavailable(True, "the disk is full")] * 2
    read = net.submit("b", owned)
    net.deliver_all()
    assert net.responses[read] == Found(b"1", 1, "E", False)
    net.machines["a"].directory.write_block_reason = ""
    for message in duplicates:
        net.receive("b", "a", message)
    net.deliver_all()
    assert net.memory["a"] == {owned: Record(b"1", 1)}


def test_full_disk_rejects_nothing_before_record_is_loaded() -> None:
    net = ManualNetwork("a", "b")
    net.machines["a"].directory.write_block_reason = "the disk is full"
    net.store_error = "the old home has not handed over the key"
    call = net.submit("b", net.key_with_home("a"), Write(b"1"))
    net.deliver_all()
    assert call not in net.responses
