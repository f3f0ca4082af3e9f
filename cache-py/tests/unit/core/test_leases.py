"""A cache must stop serving a copy before its home stops waiting for the lease."""

from __future__ import annotations

from cache_support.manual_network import LEASE_MS, LittleNet
from mesi_cache.core.messages import Grant, Inv, Renew, RenewAck
from mesi_cache.core.records import Write
from mesi_cache.core.step import WriteResult


def _write_while_b_is_cut_off(net: LittleNet, key: str) -> None:
    """Complete a write on c while all messages from the home to b are dropped."""
    writer = net.ask("c", key, Write(b"2"))
    while writer not in net.answers:
        net.wires.get(("a", "b"), []).clear()
        for source, target in (("c", "a"), ("a", "c")):
            while net.wires.get((source, target)):
                net.deliver(source, target)
        net.pass_time(50)
    assert isinstance(net.answers[writer], WriteResult)


def test_delayed_grant_expires_before_home_stops_waiting() -> None:
    net = LittleNet("a", "b", "c")
    key = net.key_of("a")
    net.ask("c", key, Write(b"1"))
    net.flow()
    reader = net.ask("b", key)
    net.deliver("b", "a")
    net.deliver("a", "c")
    net.deliver("c", "a")
    (grant,) = net.wires["a", "b"]
    assert isinstance(grant, Grant)
    net.wires["a", "b"].clear()
    net.pass_time(LEASE_MS * 0.8)
    net.wires["b", "a"].clear()  # Drop b's retries.
    net.receive("a", "b", grant)
    assert reader in net.answers
    _write_while_b_is_cut_off(net, key)
    assert net.machines["b"].cache.lookup(key, net.now_ms) is None


def test_delayed_renewal_expires_before_home_stops_waiting() -> None:
    net = LittleNet("a", "b", "c")
    key = net.key_of("a")
    net.ask("c", key, Write(b"1"))
    net.flow()
    net.ask("b", key)
    net.flow()
    while not any(isinstance(m, Renew) for m in net.wires.get(("b", "a"), [])):
        net.pass_time(50)
    net.deliver("b", "a", Renew)
    late = next(m for m in net.wires["a", "b"] if isinstance(m, RenewAck))
    net.lose_all()
    net.pass_time(LEASE_MS * 0.8)
    net.lose_all()
    net.receive("a", "b", late)
    _write_while_b_is_cut_off(net, key)
    assert net.machines["b"].cache.lookup(key, net.now_ms) is None


def test_renewal_lists_unacknowledged_invalidation() -> None:
    net = LittleNet("a", "b", "c")
    key = net.key_of("a")
    net.ask("c", key, Write(b"1"))
    net.flow()
    net.ask("b", key)
    net.flow()
    net.ask("c", key, Write(b"2"))
    net.deliver("c", "a")
    (lost,) = net.wires["a", "b"]
    assert isinstance(lost, Inv)
    net.wires["a", "b"].clear()
    net.receive("b", "a", Renew(1 << 60))
    (ack,) = (m for m in net.wires["a", "b"] if isinstance(m, RenewAck))
    assert ack.pending == (lost,)
    assert ack.complete
