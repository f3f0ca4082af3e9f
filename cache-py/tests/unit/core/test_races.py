"""Protocol races, reproduced by delivering one message at a time."""

from __future__ import annotations

from cache_support.manual_network import LEASE_MS, LittleNet
from mesi_cache.core.messages import (
    Backup,
    BackupAck,
    BackupRefused,
    Fetch,
    FetchAck,
    GetM,
    GetS,
    Grant,
    Inv,
    InvAck,
    Put,
    PutAck,
    Recall,
    Recalled,
    Renew,
    RenewAck,
)
from mesi_cache.core.records import Cas, Delete, Incr, Outcome, Write
from mesi_cache.core.step import Found, Missing, Unavailable, WriteResult


def _make_shared(net: LittleNet, key: str, *names: str) -> None:
    """Write b"1" to `key`, and leave it in state S on `names` (at least two nodes)."""
    net.ask(names[0], key, Write(b"1"))
    net.flow()
    for name in names[1:]:
        net.ask(name, key)
        net.flow()
    assert {net.state(name, key) for name in names} == {"S"}


def test_first_reader_gets_exclusive_and_writes_without_upgrade() -> None:
    net = LittleNet("a", "b")
    key = net.key_of("a")
    net.ask("b", key, Write(b"1"))
    net.flow()
    net.ask("a", key)  # Downgrades the owner, b.
    net.flow()
    assert (net.state("a", key), net.state("b", key)) == ("S", "S")
    for name in ("a", "b"):
        step = net.step()
        net.machines[name].cache.evict_lines(step, 9)
        net.execute(name, step)
        net.flow()
    net.ask("b", key)
    net.flow()
    assert net.state("b", key) == "E"
    net.ask("b", key, Write(b"2"))
    assert [type(m) for m in net.wires["b", "a"]] == [Backup]
    net.flow()
    assert net.state("b", key) == "M"


def test_write_is_invisible_until_home_has_logged_it() -> None:
    net = LittleNet("a", "b")
    key = net.key_of("a")
    net.ask("b", key, Write(b"1"))
    net.flow()
    second = net.ask("b", key, Write(b"2"))
    reader = net.ask("b", key)
    assert second not in net.answers
    assert net.answers[reader] == Found(b"1", 1, "M", True)
    net.deliver("b", "a", Backup)
    assert net.log["a"][-1].record.value == b"2"
    assert second not in net.answers
    net.deliver("a", "b", BackupAck)
    assert net.answers[second] == WriteResult(Outcome("done", 2))
    after = net.ask("b", key)
    assert net.answers[after] == Found(b"2", 2, "M", True)


def test_grant_overtaken_by_invalidation_is_served_once() -> None:
    net = LittleNet("a", "b", "c")
    key = net.key_of("a")
    _make_shared(net, key, "a", "c")
    reader = net.ask("b", key)
    net.deliver("b", "a", GetS)
    writer = net.ask("c", key, Write(b"2"))
    net.deliver("c", "a", GetM)
    net.deliver("a", "b", Inv)  # Overtakes the grant.
    assert net.state("b", key) == "IS_D_I"
    late = net.ask("b", key)  # Arrives after the invalidation.
    net.deliver("b", "a", InvAck)
    net.deliver("a", "b", Grant)
    assert net.answers[reader] == Found(b"1", 1, "I", False)
    assert late not in net.answers
    net.flow()
    assert net.answers[writer] == WriteResult(Outcome("done", 2))
    assert net.answers[late] == Found(b"2", 2, "S", False)


def test_losing_upgrade_does_not_write_to_stale_copy() -> None:
    net = LittleNet("a", "b", "c")
    key = net.key_of("a")
    net.ask("b", key, Incr(1))
    net.flow()
    net.ask("c", key)
    net.flow()
    first, second = net.ask("b", key, Incr(10)), net.ask("c", key, Incr(100))
    assert (net.state("b", key), net.state("c", key)) == ("SM_D", "SM_D")
    net.flow()
    values = [response.outcome.value for response in (net.answers[first], net.answers[second])]  # type: ignore[union-attr]
    assert sorted(values) in ([b"11", b"111"], [b"101", b"111"])
    assert net.memory["a"][key].value == b"111"


def test_put_that_crosses_fetch_acknowledges_it() -> None:
    net = LittleNet("a", "b", "c", capacity=1)
    key, other = net.key_of("a"), net.key_of("a", 1)
    net.ask("b", key, Write(b"1"))
    net.flow()
    net.ask("b", other)  # An absent key takes no slot.
    net.flow()
    assert net.state("b", key) == "M"
    net.ask("b", other, Write(b"2"))
    net.deliver("b", "a", GetM)
    reader = net.ask("c", key)
    net.deliver("c", "a", GetS)  # The home sends a Fetch to b.
    net.deliver("a", "b", Grant)  # b evicts the line before the Fetch arrives.
    assert net.state("b", key) == "MI_A"
    net.deliver("b", "a", Put)
    net.flow()
    assert net.answers[reader] == Found(b"1", 1, "E", False)
    assert net.state("b", key) == "I"


def test_duplicate_invalidation_keeps_newer_copy() -> None:
    net = LittleNet("a", "b", "c")
    key = net.key_of("a")
    _make_shared(net, key, "b", "c")
    net.ask("b", key, Write(b"2"))
    net.deliver("b", "a", GetM)
    inv = net.wires["a", "c"][0]
    assert isinstance(inv, Inv)
    net.flow()
    net.ask("c", key)
    net.flow()
    assert net.state("c", key) == "S"
    net.receive("a", "c", inv)
    assert net.state("c", key) == "S"
    assert isinstance(net.deliver("c", "a"), InvAck)
    assert net.entry_state("a", key) == "S"


def test_put_older_than_current_grant_is_ignored() -> None:
    net = LittleNet("a", "b")
    key = net.key_of("a")
    net.ask("b", key, Write(b"1"))
    net.flow()
    step = net.step()
    net.machines["b"].cache.evict_lines(step, 1)
    net.execute("b", step)
    put = net.wires["b", "a"][0]
    net.flow()
    net.ask("b", key)
    net.flow()
    assert net.state("b", key) == "E"
    net.receive("b", "a", put)
    assert net.entry_state("a", key) == "EM"
    assert isinstance(net.deliver("a", "b"), PutAck)
    assert net.state("b", key) == "E"


def test_backup_after_revocation_is_rejected_and_resubmitted() -> None:
    net = LittleNet("a", "b", "c")
    key = net.key_of("a")
    net.ask("b", key, Incr(1))
    net.flow()
    write = net.ask("b", key, Incr(10))  # Sends a Backup.
    backup = net.wires["b", "a"].pop()
    other = net.ask("c", key, Incr(100))
    net.deliver("c", "a", GetM)
    net.deliver("a", "b", Fetch)
    net.deliver("b", "a", FetchAck)
    net.receive("b", "a", backup)  # Arrives after the grant was revoked.
    assert any(isinstance(m, BackupRefused) for m in net.wires["a", "b"])
    net.flow()
    assert net.answers[other] == WriteResult(Outcome("done", 2, b"101"))
    assert net.answers[write] == WriteResult(Outcome("done", 3, b"111"))


def test_resubmitted_write_is_not_applied_twice() -> None:
    net = LittleNet("a", "b", "c")
    key = net.key_of("a")
    net.ask("b", key, Incr(1))
    net.flow()
    write = net.ask("b", key, Incr(10))
    net.ask("c", key, Incr(100))
    net.deliver("c", "a", GetM)
    net.deliver("a", "b", Fetch)  # b drops the line and resubmits its write.
    net.deliver("b", "a", Backup)  # The home still logs the Backup, because it has no FetchAck yet.
    net.flow()
    assert net.answers[write] == WriteResult(Outcome("done", 2, b"11"))
    assert net.memory["a"][key].value == b"111"


def test_duplicate_of_request_without_effect_has_no_effect() -> None:
    net = LittleNet("a", "b", "c")
    key = net.key_of("a")
    delete = net.ask("b", key, Delete())
    duplicate = net.wires["b", "a"][0]
    net.flow()
    assert net.answers[delete] == WriteResult(Outcome("absent", 0))
    net.ask("c", key, Write(b"1"))
    net.flow()
    net.receive("b", "a", duplicate)
    net.flow()
    assert net.memory["a"][key].value == b"1"


def test_concurrent_misses_are_coalesced() -> None:
    net = LittleNet("a", "b")
    key = net.key_of("a")
    net.ask("a", key, Write(b"1"))
    net.flow()
    readers = [net.ask("b", key) for _ in range(5)]
    assert len(net.wires["b", "a"]) == 1
    net.flow()
    assert {net.answers[reader] for reader in readers} == {Found(b"1", 1, "S", False)}
    absent = net.key_of("a", 1)
    first, joined = net.ask("b", absent), net.ask("b", absent)
    net.deliver("b", "a", GetS)
    net.deliver("a", "b", Grant)
    assert net.answers[first] == Missing()
    assert joined not in net.answers  # It joined after the GetS was sent, so it needs a new one.
    net.flow()
    assert net.answers[joined] == Missing()


def test_expired_copy_is_renewed_without_refetch() -> None:
    net = LittleNet("a", "b", "c")
    key = net.key_of("a")
    _make_shared(net, key, "b", "c")
    net.pass_time(LEASE_MS)
    net.lose_all()
    assert net.machines["b"].cache.lookup(key, net.now_ms) is None
    reader = net.ask("b", key)
    assert reader not in net.answers
    net.pass_time(150)
    net.flow()
    assert net.answers[reader] == Found(b"1", 1, "S", True)
    assert net.machines["b"].cache.lookup(key, net.now_ms) is not None


def test_renewal_applies_lost_invalidation_first() -> None:
    net = LittleNet("a", "b", "c")
    key = net.key_of("a")
    _make_shared(net, key, "b", "c")
    writer = net.ask("c", key, Write(b"2"))
    net.deliver("c", "a", GetM)
    net.wires["a", "b"].clear()  # Simulate a partition from a to b.
    net.pass_time(3 * LEASE_MS)
    net.wires["a", "b"].clear()
    net.wires["b", "a"].clear()
    net.flow()
    assert net.answers[writer] == WriteResult(Outcome("done", 2))  # After b's lease expired.
    reader = net.ask("b", key)
    net.pass_time(150)
    net.deliver("b", "a", Renew)
    ack = net.deliver("a", "b", RenewAck)
    assert isinstance(ack, RenewAck)
    assert [type(m) for m in ack.pending] == [Inv]
    assert net.state("b", key) != "S"
    net.flow()
    assert net.answers[reader] == Found(b"2", 2, "E", False)


def test_fetch_delivered_by_renewal_leaves_no_copy() -> None:
    net = LittleNet("a", "b", "c")
    key = net.key_of("a")
    net.ask("b", key, Write(b"1"))
    net.flow()
    net.pass_time(650)
    net.lose_all()
    reader = net.ask("c", key)
    net.deliver("c", "a", GetS)
    net.wires["a", "b"].clear()  # Drop the Fetch.
    while not net.wires.get(("b", "a")):
        net.pass_time(50)
    net.wires["a", "b"].clear()
    net.deliver("b", "a", Renew)  # The RenewAck lists the Fetch, and is delayed.
    (late,) = (m for m in net.wires["a", "b"] if isinstance(m, RenewAck))
    net.pass_time(350)
    net.deliver("a", "c", Grant)
    assert net.answers[reader] == Found(b"1", 1, "E", False)  # After b's lease expired.
    net.receive("a", "b", late)
    assert net.state("b", key) == "I"


def test_read_fails_when_lease_cannot_be_renewed() -> None:
    net = LittleNet("a", "b", "c")
    key = net.key_of("a")
    _make_shared(net, key, "b", "c")
    net.pass_time(LEASE_MS)
    net.lose_all()
    reader = net.ask("b", key)
    for _ in range(100):
        net.pass_time(50)
        net.lose_all()
    response = net.answers[reader]
    assert isinstance(response, Unavailable)
    assert response.definite


def test_restarted_home_waits_for_old_leases() -> None:
    net = LittleNet("a", "b", "c")
    key = net.key_of("a")
    _make_shared(net, key, "b", "c")
    net.start("a", 2)
    writer = net.ask("c", key, Write(b"2"))
    net.flow()
    net.pass_time(LEASE_MS - 100)
    net.flow()
    assert writer not in net.answers
    net.pass_time(300)
    net.flow()
    assert net.answers[writer] == WriteResult(Outcome("done", 2))
    assert net.state("b", key) == "I"


def test_restarted_home_grants_early_after_recall() -> None:
    net = LittleNet("a", "b", "c")
    key = net.key_of("a")
    _make_shared(net, key, "b", "c")
    net.start("a", 2)
    net.pass_time(50)
    net.deliver("a", "b", Recall)
    net.start("a", 3)  # b's reply to the previous epoch must not count.
    net.pass_time(50)
    net.deliver("b", "a", Recalled)
    for message in [m for m in net.wires["a", "c"] if isinstance(m, Recall)]:
        net.wires["a", "c"].remove(message)
        net.receive("a", "c", message)
    net.deliver("c", "a", Recalled)
    writer = net.ask("c", key, Write(b"2"))
    net.deliver("c", "a", GetM)
    assert writer not in net.answers
    net.flow()
    net.pass_time(50)
    net.flow()
    assert net.answers[writer] == WriteResult(Outcome("done", 2))
    assert net.now_ms < 1_000 + LEASE_MS
    assert net.state("b", key) == "I"


def test_restarts_keep_outcomes_and_void_copies() -> None:
    net = LittleNet("a", "b", "c")
    key = net.key_of("a")
    write = net.ask("b", key, Incr(5))
    net.deliver("b", "a", GetM)
    net.lose_all()  # The write is applied, but its grant is lost.
    net.start("a", 2)
    net.pass_time(LEASE_MS + 200)
    net.flow()
    net.pass_time(200)
    net.flow()
    assert net.answers[write] == WriteResult(Outcome("done", 1, b"5"))
    net.ask("c", key)
    net.flow()
    net.start("c", 2)
    net.receive("c", "a", Renew(1))  # Tells a about c's new incarnation.
    writer = net.ask("b", key, Incr(1))
    net.deliver("b", "a", GetM)
    assert not any(isinstance(m, Inv | Fetch) for m in net.wires["a", "c"])
    net.flow()
    assert net.answers[writer] == WriteResult(Outcome("done", 2, b"6"))


def test_delete_drops_all_copies_and_keeps_version() -> None:
    net = LittleNet("a", "b", "c")
    key = net.key_of("a")
    _make_shared(net, key, "b", "c")
    for deleter in ("b", "c"):
        net.ask(deleter, key, Delete())
        net.flow()
        assert {net.state(name, key) for name in ("a", "b", "c")} == {"I"}
        reader = net.ask("a", key)
        net.flow()
        assert net.answers[reader] == Missing()
    recreated = net.ask("b", key, Write(b"9"))
    net.flow()
    assert net.answers[recreated] == WriteResult(Outcome("done", 3))


def test_failed_cas_invalidates_no_copy() -> None:
    net = LittleNet("a", "b", "c")
    key = net.key_of("a")
    _make_shared(net, key, "b", "c")
    failed = net.ask("b", key, Cas(7, b"x"))
    net.flow()
    assert net.answers[failed] == WriteResult(Outcome("mismatch", 1))
    assert (net.state("b", key), net.state("c", key)) == ("S", "S")


def test_home_logs_expiry_before_reporting_missing() -> None:
    net = LittleNet("a", "b", "c")
    key = net.key_of("a")
    net.ask("b", key, Write(b"1", ttl_ms=500))
    net.flow()
    net.ask("c", key)
    net.flow()
    net.pass_time(480)
    net.flow()
    # Copies stop being served early.
    assert net.machines["b"].cache.lookup(key, net.now_ms) is None
    net.pass_time(100)
    net.flow()
    reader = net.ask("c", key)
    net.flow()
    assert net.answers[reader] == Missing()
    assert net.log["a"][-1].record.value is None


def test_value_can_expire_during_invalidation() -> None:
    net = LittleNet("a", "b", "c")
    key = net.key_of("a")
    net.ask("b", key, Write(b"1", ttl_ms=500))
    net.flow()
    net.ask("c", key)
    net.flow()
    writer = net.ask("b", key, Write(b"2"))
    net.deliver("b", "a", GetM)
    net.pass_time(600)  # c's InvAck arrives after the expiry.
    net.flow()
    assert net.answers[writer] == WriteResult(Outcome("done", 3))
    assert [logged.record.value for logged in net.log["a"]] == [b"1", None, b"2"]


def test_only_client_requests_change_lru_order() -> None:
    net = LittleNet("a", "b", capacity=2)
    x, y, z = (net.key_of("a", number) for number in range(3))
    for key in (x, y):
        net.ask("b", key, Write(b"1"))
        net.flow()
    assert net.machines["b"].cache.lookup(x, net.now_ms) is not None
    net.ask("a", y)  # The resulting Fetch must not count as a use of y on b.
    net.flow()
    net.ask("b", z, Write(b"1"))
    net.flow()
    assert list(net.machines["b"].cache.lines) == [x, z]
