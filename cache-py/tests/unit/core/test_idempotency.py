"""Tests of writes with an idempotency key (`once`), which are applied once through any node.

A key's *home* is the node that stores it, and its *owner* is the node that holds the only cached
copy. The home records each write's `Outcome(status, version, value)` and replays it for retries.
"""

import pytest

from cache_support.manual_network import LEASE_MS, ManualNetwork
from mesi_cache.core.directory.idempotency import RETENTION_MS, IdempotencyTable
from mesi_cache.core.messages import GetM, Grant
from mesi_cache.core.records import (
    Cas,
    Claim,
    Delete,
    IdempotencyKey,
    Incr,
    Operation,
    Outcome,
    Write,
)
from mesi_cache.core.step import WriteResult


def outcome(net: ManualNetwork, call: tuple[str, int]) -> Outcome:
    response = net.responses[call]
    assert isinstance(response, WriteResult), response
    return response.outcome


@pytest.mark.parametrize("owner", [None, "a", "b", "c"])
def test_retry_on_any_node_is_applied_once(owner: str | None) -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    if owner is not None:  # Give this node the line in state M.
        net.submit(owner, key, Incr(100))
        net.deliver_all()
    calls = []
    for name in ("b", "c", "b", "a"):
        calls.append(net.submit(name, key, Incr(1), once="request-1"))
        net.deliver_all()
    assert len({outcome(net, call) for call in calls}) == 1
    assert outcome(net, calls[0]).value == (b"101" if owner else b"1")


def test_owner_commits_pending_writes_before_idempotent_write() -> None:
    net = ManualNetwork("a", "b")
    key = net.key_with_home("a")
    net.submit("b", key, Incr(1))
    net.deliver_all()
    # The OwnerWrite message that sends this write to the home is now in flight.
    first = net.submit("b", key, Incr(10))
    second = net.submit("b", key, Incr(100), once="request-1")
    retry = net.submit("b", key, Incr(100), once="request-1")
    net.deliver_all()
    assert outcome(net, first).value == b"11"
    assert outcome(net, second) == outcome(net, retry) == Outcome("done", 3, b"111")


def test_outcome_survives_home_restart() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    net.submit("b", key, Incr(1), once="request-1")
    net.deliver("b", "a", GetM)
    net.drop_all()  # Drop the grant.
    net.start("a", 2)
    net.advance(LEASE_MS + 100)
    net.deliver_all()
    net.advance(100)
    retry = net.submit("c", key, Incr(1), once="request-1")
    net.deliver_all()
    net.advance(300)
    net.deliver_all()
    assert outcome(net, retry) == Outcome("done", 1, b"1")


def test_reuse_for_different_write_has_no_effect() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    net.submit("b", key, Incr(1), once="request-1")
    net.deliver_all()
    different_operations: list[Operation] = [Incr(2), Write(b"1"), Cas(1, b"7")]
    for operation in different_operations:
        call = net.submit("c", key, operation, once="request-1")
        net.deliver_all()
        assert outcome(net, call).status == "reused"
    assert net.memory["a"][key].value == b"1"


def test_outcome_without_effect_is_replayed() -> None:
    net = ManualNetwork("a", "b")
    key = net.key_with_home("a")
    first = net.submit("b", key, Cas(5, b"x"), once="request-1")
    net.deliver_all()
    retry = net.submit("a", key, Cas(5, b"x"), once="request-1")
    net.deliver_all()
    assert outcome(net, first) == outcome(net, retry) == Outcome("mismatch", 0)


NO_EFFECT: list[tuple[Operation, Outcome]] = [
    (Cas(5, b"x"), Outcome("mismatch", 1)),
    (Delete(), Outcome("absent", 0)),
    (Incr(1), Outcome("not_integer", 1)),
]


@pytest.mark.parametrize(("operation", "first_outcome"), NO_EFFECT, ids=lambda x: type(x).__name__)
def test_outcome_without_effect_survives_restart_of_all_nodes(
    operation: Operation, first_outcome: Outcome
) -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    if first_outcome.version:
        net.submit("b", key, Write(b'"text"'))
        net.deliver_all()
    original = net.submit("b", key, operation, once="request-1")
    net.deliver_all()
    assert outcome(net, original) == first_outcome
    for number in range(5):  # After these writes, the operation would have an effect.
        net.submit("c", key, Write(b"%d" % number))
        net.deliver_all()
    for name in net.names:
        net.start(name, 2)
    net.share_epochs()
    net.advance(LEASE_MS + 100)
    before = net.memory["a"][key]
    retry = net.submit("c", key, operation, once="request-1")
    net.deliver_all()
    assert outcome(net, retry) == first_outcome
    assert net.memory["a"][key] == before


def test_key_expires_after_retention_time() -> None:
    table, cluster_ms = IdempotencyTable(), 1e12
    key = IdempotencyKey.for_operation("request-1", "k", Incr(1))
    recorded = Outcome("done", 1, b"1")
    table.add(key, 0, cluster_ms, recorded)
    restarted = IdempotencyTable(table.rows())
    # A running table uses the monotonic clock, so wall-clock jumps have no effect.
    for jumped_ms in (cluster_ms * 2, 0):
        assert table.outcome(key, RETENTION_MS - 1, jumped_ms) == recorded
    assert table.outcome(key, RETENTION_MS, 0) is None
    assert table.rows() == ()
    # A restored table has only the wall clock to determine the remaining time.
    assert restarted.outcome(key, 0, cluster_ms + RETENTION_MS - 1) == recorded
    assert restarted.outcome(key, 1, cluster_ms + RETENTION_MS) is None


def test_restored_key_with_far_future_expiry_expires_normally() -> None:
    key, recorded = IdempotencyKey.for_operation("request-1", "k", Incr(1)), Outcome("done", 1)
    table = IdempotencyTable([(key.name, key.fingerprint, 10**15, recorded)])
    assert table.outcome(key, 5, 1e12) == recorded
    assert table.outcome(key, 5 + RETENTION_MS, 1e12) is None


def test_full_table_rejects_new_keys_and_keeps_old_ones() -> None:
    table = IdempotencyTable(max_entries=3)
    keys = [IdempotencyKey.for_operation(f"n{number}", "k", Incr(1)) for number in range(4)]
    for key in keys[:3]:
        assert table.outcome(key, 0, 0) is None
        table.add(key, 0, 0, Outcome("done", 1))
    rejected = table.outcome(keys[3], 0, 0)
    assert rejected is not None
    assert rejected.status == "full"
    assert table.outcome(keys[0], 0, 0) == Outcome("done", 1)


def test_first_claim_wins_and_leaves_no_copy() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    first = net.submit("b", key, Claim(b"B", 60_000))
    net.deliver_all()
    second = net.submit("c", key, Claim(b"C", 60_000))
    net.deliver_all()
    assert outcome(net, first) == Outcome("done", 1, b"B")
    assert outcome(net, second) == Outcome("taken", 1, b"B")
    assert [net.state(name, key) for name in net.names] == ["I", "I", "I"]
    assert net.entry_state("a", key) == "N"


def test_idempotent_write_grants_ownership() -> None:
    net = ManualNetwork("a", "b")
    key = net.key_with_home("a")
    net.submit("b", key, Write(b"1"), once="request-1")
    net.deliver("b", "a", GetM)
    grant = net.deliver("a", "b", Grant)
    assert isinstance(grant, Grant)
    assert grant.state == "M"
    assert net.state("b", key) == "M"
