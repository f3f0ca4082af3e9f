"""Protocol races, reproduced by delivering one message at a time.

Node a is always the *home*, which stores the key and grants copies (*lines*) of it. The *owner*
holds the only copy, in state E or M. `core/messages.py` describes the messages, and
`core/cache/table.py` describes the transient states, such as IS_D_I.

Responses are written as `Found(value, version, state, hit)` and `Outcome(status, version, value)`.
"""

from cache_support.manual_network import LEASE_MS, ManualNetwork
from mesi_cache.core.messages import (
    Fetch,
    FetchAck,
    GetM,
    GetS,
    Grant,
    Inv,
    InvAck,
    OwnerWrite,
    OwnerWriteAck,
    OwnerWriteRefused,
    Put,
    PutAck,
    Recall,
    Recalled,
    Renew,
    RenewAck,
)
from mesi_cache.core.records import Cas, Delete, Incr, Outcome, Write
from mesi_cache.core.step import Found, Missing, Unavailable, WriteResult


def _make_shared(net: ManualNetwork, key: str, *names: str) -> None:
    """Write b"1" to `key`, and leave it in state S on `names` (at least two nodes)."""
    net.submit(names[0], key, Write(b"1"))
    net.deliver_all()
    for name in names[1:]:
        net.submit(name, key)
        net.deliver_all()
    assert {net.state(name, key) for name in names} == {"S"}


def test_first_reader_gets_exclusive_and_writes_without_upgrade() -> None:
    net = ManualNetwork("a", "b")
    key = net.key_with_home("a")
    net.submit("b", key, Write(b"1"))
    net.deliver_all()
    net.submit("a", key)  # Downgrades the owner, b.
    net.deliver_all()
    assert (net.state("a", key), net.state("b", key)) == ("S", "S")
    for name in ("a", "b"):
        step = net.step()
        net.machines[name].cache.evict_lines(step, 9)
        net.execute(name, step)
        net.deliver_all()
    net.submit("b", key)
    net.deliver_all()
    assert net.state("b", key) == "E"
    net.submit("b", key, Write(b"2"))
    assert [type(m) for m in net.in_flight["b", "a"]] == [OwnerWrite]
    net.deliver_all()
    assert net.state("b", key) == "M"


def test_write_is_invisible_until_home_has_logged_it() -> None:
    net = ManualNetwork("a", "b")
    key = net.key_with_home("a")
    net.submit("b", key, Write(b"1"))
    net.deliver_all()
    second_write = net.submit("b", key, Write(b"2"))
    reader = net.submit("b", key)
    assert second_write not in net.responses
    assert net.responses[reader] == Found(b"1", 1, "M", True)
    net.deliver("b", "a", OwnerWrite)
    assert net.log["a"][-1].record.value == b"2"
    assert second_write not in net.responses
    net.deliver("a", "b", OwnerWriteAck)
    assert net.responses[second_write] == WriteResult(Outcome("done", 2))
    later_read = net.submit("b", key)
    assert net.responses[later_read] == Found(b"2", 2, "M", True)


def test_grant_overtaken_by_invalidation_is_served_once() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    _make_shared(net, key, "a", "c")
    reader = net.submit("b", key)
    net.deliver("b", "a", GetS)
    writer = net.submit("c", key, Write(b"2"))
    net.deliver("c", "a", GetM)
    net.deliver("a", "b", Inv)  # Overtakes the grant.
    assert net.state("b", key) == "IS_D_I"
    late_reader = net.submit("b", key)  # Arrives after the invalidation.
    net.deliver("b", "a", InvAck)
    net.deliver("a", "b", Grant)
    assert net.responses[reader] == Found(b"1", 1, "I", False)
    assert late_reader not in net.responses
    net.deliver_all()
    assert net.responses[writer] == WriteResult(Outcome("done", 2))
    assert net.responses[late_reader] == Found(b"2", 2, "S", False)


def test_losing_upgrade_does_not_write_to_stale_copy() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    net.submit("b", key, Incr(1))
    net.deliver_all()
    net.submit("c", key)
    net.deliver_all()
    first, second = net.submit("b", key, Incr(10)), net.submit("c", key, Incr(100))
    assert (net.state("b", key), net.state("c", key)) == ("SM_D", "SM_D")
    net.deliver_all()
    values = [response.outcome.value for response in (net.responses[first], net.responses[second])]  # type: ignore[union-attr]
    assert sorted(values) in ([b"11", b"111"], [b"101", b"111"])
    assert net.memory["a"][key].value == b"111"


def test_put_that_crosses_fetch_acknowledges_it() -> None:
    net = ManualNetwork("a", "b", "c", capacity=1)
    key, other_key = net.key_with_home("a"), net.key_with_home("a", 1)
    net.submit("b", key, Write(b"1"))
    net.deliver_all()
    net.submit("b", other_key)  # Reading an absent key caches nothing, so it evicts nothing.
    net.deliver_all()
    assert net.state("b", key) == "M"
    net.submit("b", other_key, Write(b"2"))
    net.deliver("b", "a", GetM)
    reader = net.submit("c", key)
    net.deliver("c", "a", GetS)  # The home sends a Fetch to b.
    net.deliver("a", "b", Grant)  # b evicts the line before the Fetch arrives.
    assert net.state("b", key) == "MI_A"
    net.deliver("b", "a", Put)
    net.deliver_all()
    assert net.responses[reader] == Found(b"1", 1, "E", False)
    assert net.state("b", key) == "I"


def test_duplicate_invalidation_keeps_newer_copy() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    _make_shared(net, key, "b", "c")
    net.submit("b", key, Write(b"2"))
    net.deliver("b", "a", GetM)
    inv = net.in_flight["a", "c"][0]
    assert isinstance(inv, Inv)
    net.deliver_all()
    net.submit("c", key)
    net.deliver_all()
    assert net.state("c", key) == "S"
    net.receive("a", "c", inv)
    assert net.state("c", key) == "S"
    assert isinstance(net.deliver("c", "a"), InvAck)
    assert net.entry_state("a", key) == "S"


def test_put_older_than_current_grant_is_ignored() -> None:
    net = ManualNetwork("a", "b")
    key = net.key_with_home("a")
    net.submit("b", key, Write(b"1"))
    net.deliver_all()
    step = net.step()
    net.machines["b"].cache.evict_lines(step, 1)
    net.execute("b", step)
    put = net.in_flight["b", "a"][0]
    net.deliver_all()
    net.submit("b", key)
    net.deliver_all()
    assert net.state("b", key) == "E"
    net.receive("b", "a", put)
    assert net.entry_state("a", key) == "EM"
    assert isinstance(net.deliver("a", "b"), PutAck)
    assert net.state("b", key) == "E"


def test_backup_after_revocation_is_rejected_and_resubmitted() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    net.submit("b", key, Incr(1))
    net.deliver_all()
    write = net.submit("b", key, Incr(10))  # Sends an OwnerWrite.
    backup = net.in_flight["b", "a"].pop()
    competing_write = net.submit("c", key, Incr(100))
    net.deliver("c", "a", GetM)
    net.deliver("a", "b", Fetch)
    net.deliver("b", "a", FetchAck)
    net.receive("b", "a", backup)  # Arrives after the grant was revoked.
    assert any(isinstance(m, OwnerWriteRefused) for m in net.in_flight["a", "b"])
    net.deliver_all()
    assert net.responses[competing_write] == WriteResult(Outcome("done", 2, b"101"))
    assert net.responses[write] == WriteResult(Outcome("done", 3, b"111"))


def test_resubmitted_write_is_not_applied_twice() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    net.submit("b", key, Incr(1))
    net.deliver_all()
    write = net.submit("b", key, Incr(10))
    net.submit("c", key, Incr(100))
    net.deliver("c", "a", GetM)
    net.deliver("a", "b", Fetch)  # b drops the line and resubmits its write.
    net.deliver(
        "b", "a", OwnerWrite
    )  # The home still logs the OwnerWrite, because it has no FetchAck yet.
    net.deliver_all()
    assert net.responses[write] == WriteResult(Outcome("done", 2, b"11"))
    assert net.memory["a"][key].value == b"111"


def test_duplicate_of_noop_delete_does_not_delete_later_write() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    delete = net.submit("b", key, Delete())
    duplicate = net.in_flight["b", "a"][0]
    net.deliver_all()
    assert net.responses[delete] == WriteResult(Outcome("absent", 0))
    net.submit("c", key, Write(b"1"))
    net.deliver_all()
    net.receive("b", "a", duplicate)
    net.deliver_all()
    assert net.memory["a"][key].value == b"1"


def test_concurrent_misses_are_coalesced() -> None:
    net = ManualNetwork("a", "b")
    key = net.key_with_home("a")
    net.submit("a", key, Write(b"1"))
    net.deliver_all()
    readers = [net.submit("b", key) for _ in range(5)]
    assert len(net.in_flight["b", "a"]) == 1
    net.deliver_all()
    assert {net.responses[reader] for reader in readers} == {Found(b"1", 1, "S", False)}
    absent_key = net.key_with_home("a", 1)
    first_reader, late_reader = net.submit("b", absent_key), net.submit("b", absent_key)
    net.deliver("b", "a", GetS)
    net.deliver("a", "b", Grant)
    assert net.responses[first_reader] == Missing()
    # The late reader joined after the GetS was sent, so it needs a new GetS.
    assert late_reader not in net.responses
    net.deliver_all()
    assert net.responses[late_reader] == Missing()


def test_expired_copy_is_renewed_without_refetch() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    _make_shared(net, key, "b", "c")
    net.advance(LEASE_MS)
    net.drop_all()
    assert net.machines["b"].cache.lookup(key, net.now_ms) is None
    reader = net.submit("b", key)
    assert reader not in net.responses
    net.advance(150)
    net.deliver_all()
    assert net.responses[reader] == Found(b"1", 1, "S", True)
    assert net.machines["b"].cache.lookup(key, net.now_ms) is not None


def test_renewal_applies_lost_invalidation_first() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    _make_shared(net, key, "b", "c")
    writer = net.submit("c", key, Write(b"2"))
    net.deliver("c", "a", GetM)
    net.in_flight["a", "b"].clear()  # Simulate a partition from a to b.
    net.advance(3 * LEASE_MS)
    net.in_flight["a", "b"].clear()
    net.in_flight["b", "a"].clear()
    net.deliver_all()
    assert net.responses[writer] == WriteResult(Outcome("done", 2))  # After b's lease expired.
    reader = net.submit("b", key)
    net.advance(150)
    net.deliver("b", "a", Renew)
    ack = net.deliver("a", "b", RenewAck)
    assert isinstance(ack, RenewAck)
    assert [type(m) for m in ack.pending] == [Inv]
    assert net.state("b", key) != "S"
    net.deliver_all()
    assert net.responses[reader] == Found(b"2", 2, "E", False)


def test_fetch_delivered_by_renewal_leaves_no_copy() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    net.submit("b", key, Write(b"1"))
    net.deliver_all()
    net.advance(650)
    net.drop_all()
    reader = net.submit("c", key)
    net.deliver("c", "a", GetS)
    net.in_flight["a", "b"].clear()  # Drop the Fetch.
    while not net.in_flight.get(("b", "a")):
        net.advance(50)
    net.in_flight["a", "b"].clear()
    net.deliver("b", "a", Renew)  # The RenewAck lists the Fetch, and is delayed.
    (delayed_ack,) = (m for m in net.in_flight["a", "b"] if isinstance(m, RenewAck))
    net.advance(350)
    net.deliver("a", "c", Grant)
    assert net.responses[reader] == Found(b"1", 1, "E", False)  # After b's lease expired.
    net.receive("a", "b", delayed_ack)
    assert net.state("b", key) == "I"


def test_read_fails_when_lease_cannot_be_renewed() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    _make_shared(net, key, "b", "c")
    net.advance(LEASE_MS)
    net.drop_all()
    reader = net.submit("b", key)
    for _ in range(100):
        net.advance(50)
        net.drop_all()
    response = net.responses[reader]
    assert isinstance(response, Unavailable)
    assert response.definite


def test_restarted_home_waits_for_old_leases() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    _make_shared(net, key, "b", "c")
    net.start("a", 2)
    writer = net.submit("c", key, Write(b"2"))
    net.deliver_all()
    net.advance(LEASE_MS - 100)
    net.deliver_all()
    assert writer not in net.responses
    net.advance(300)
    net.deliver_all()
    assert net.responses[writer] == WriteResult(Outcome("done", 2))
    assert net.state("b", key) == "I"


def test_restarted_home_grants_early_after_recall() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    _make_shared(net, key, "b", "c")
    net.start("a", 2)
    net.advance(50)
    net.deliver("a", "b", Recall)
    net.start("a", 3)  # b's reply to the Recall from before this second restart must not count.
    net.advance(50)
    net.deliver("b", "a", Recalled)
    for message in [m for m in net.in_flight["a", "c"] if isinstance(m, Recall)]:
        net.in_flight["a", "c"].remove(message)
        net.receive("a", "c", message)
    net.deliver("c", "a", Recalled)
    writer = net.submit("c", key, Write(b"2"))
    net.deliver("c", "a", GetM)
    assert writer not in net.responses
    net.deliver_all()
    net.advance(50)
    net.deliver_all()
    assert net.responses[writer] == WriteResult(Outcome("done", 2))
    assert net.now_ms < 1_000 + LEASE_MS  # The clock started at 1,000 ms.
    assert net.state("b", key) == "I"


def test_restarts_keep_outcomes_and_invalidate_copies() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    write = net.submit("b", key, Incr(5))
    net.deliver("b", "a", GetM)
    net.drop_all()  # The write is applied, but its grant is lost.
    net.start("a", 2)
    net.advance(LEASE_MS + 200)
    net.deliver_all()
    net.advance(200)
    net.deliver_all()
    assert net.responses[write] == WriteResult(Outcome("done", 1, b"5"))
    net.submit("c", key)
    net.deliver_all()
    net.start("c", 2)
    net.receive("c", "a", Renew(1))  # Any message from c informs a that c has restarted.
    writer = net.submit("b", key, Incr(1))
    net.deliver("b", "a", GetM)
    assert not any(isinstance(m, Inv | Fetch) for m in net.in_flight["a", "c"])
    net.deliver_all()
    assert net.responses[writer] == WriteResult(Outcome("done", 2, b"6"))


def test_delete_drops_all_copies_and_keeps_version() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    _make_shared(net, key, "b", "c")
    for deleter in ("b", "c"):
        net.submit(deleter, key, Delete())
        net.deliver_all()
        assert {net.state(name, key) for name in ("a", "b", "c")} == {"I"}
        reader = net.submit("a", key)
        net.deliver_all()
        assert net.responses[reader] == Missing()
    recreated = net.submit("b", key, Write(b"9"))
    net.deliver_all()
    assert net.responses[recreated] == WriteResult(Outcome("done", 3))


def test_failed_cas_invalidates_no_copy() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    _make_shared(net, key, "b", "c")
    failed = net.submit("b", key, Cas(7, b"x"))
    net.deliver_all()
    assert net.responses[failed] == WriteResult(Outcome("mismatch", 1))
    assert (net.state("b", key), net.state("c", key)) == ("S", "S")


def test_home_logs_expiry_before_reporting_missing() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    net.submit("b", key, Write(b"1", ttl_ms=500))
    net.deliver_all()
    net.submit("c", key)
    net.deliver_all()
    net.advance(480)
    net.deliver_all()
    # A cache stops serving its copy slightly before the value expires.
    assert net.machines["b"].cache.lookup(key, net.now_ms) is None
    net.advance(100)
    net.deliver_all()
    reader = net.submit("c", key)
    net.deliver_all()
    assert net.responses[reader] == Missing()
    assert net.log["a"][-1].record.value is None


def test_value_can_expire_during_invalidation() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    net.submit("b", key, Write(b"1", ttl_ms=500))
    net.deliver_all()
    net.submit("c", key)
    net.deliver_all()
    writer = net.submit("b", key, Write(b"2"))
    net.deliver("b", "a", GetM)
    net.advance(600)  # c's InvAck arrives after the expiry.
    net.deliver_all()
    assert net.responses[writer] == WriteResult(Outcome("done", 3))
    assert [logged.record.value for logged in net.log["a"]] == [b"1", None, b"2"]


def test_only_client_requests_change_lru_order() -> None:
    net = ManualNetwork("a", "b", capacity=2)
    x, y, z = (net.key_with_home("a", number) for number in range(3))
    for key in (x, y):
        net.submit("b", key, Write(b"1"))
        net.deliver_all()
    assert net.machines["b"].cache.lookup(x, net.now_ms) is not None
    net.submit("a", y)  # The resulting Fetch must not count as a use of y on b.
    net.deliver_all()
    net.submit("b", z, Write(b"1"))
    net.deliver_all()
    assert list(net.machines["b"].cache.lines) == [x, z]
