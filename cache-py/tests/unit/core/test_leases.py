"""A cache must stop serving a copy before its home stops waiting for the lease.

The *home* is the node that stores a key and grants copies of it. In these tests, a is the home, b
reads and c writes.
"""

from cache_support.manual_network import LEASE_MS, ManualNetwork
from mesi_cache.core.messages import Grant, Inv, Renew, RenewAck
from mesi_cache.core.records import Write
from mesi_cache.core.step import WriteResult


def _write_while_b_is_cut_off(net: ManualNetwork, key: str) -> None:
    """Complete a write on c while all messages from the home to b are dropped."""
    writer = net.submit("c", key, Write(b"2"))
    while writer not in net.responses:
        net.in_flight.get(("a", "b"), []).clear()
        for source, target in (("c", "a"), ("a", "c")):
            while net.in_flight.get((source, target)):
                net.deliver(source, target)
        net.advance(50)
    assert isinstance(net.responses[writer], WriteResult)


def test_delayed_grant_expires_before_home_stops_waiting() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    net.submit("c", key, Write(b"1"))
    net.deliver_all()
    reader = net.submit("b", key)
    net.deliver("b", "a")
    net.deliver("a", "c")
    net.deliver("c", "a")
    (grant,) = net.in_flight["a", "b"]
    assert isinstance(grant, Grant)
    net.in_flight["a", "b"].clear()
    net.advance(LEASE_MS * 0.8)
    net.in_flight["b", "a"].clear()  # Drop b's retries.
    net.receive("a", "b", grant)
    assert reader in net.responses
    _write_while_b_is_cut_off(net, key)
    assert net.machines["b"].cache.lookup(key, net.now_ms) is None


def test_delayed_renewal_expires_before_home_stops_waiting() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    net.submit("c", key, Write(b"1"))
    net.deliver_all()
    net.submit("b", key)
    net.deliver_all()
    while not any(isinstance(m, Renew) for m in net.in_flight.get(("b", "a"), [])):
        net.advance(50)
    net.deliver("b", "a", Renew)
    delayed_ack = next(m for m in net.in_flight["a", "b"] if isinstance(m, RenewAck))
    net.drop_all()
    net.advance(LEASE_MS * 0.8)
    net.drop_all()
    net.receive("a", "b", delayed_ack)
    _write_while_b_is_cut_off(net, key)
    assert net.machines["b"].cache.lookup(key, net.now_ms) is None


def test_renewal_lists_unacknowledged_invalidation() -> None:
    net = ManualNetwork("a", "b", "c")
    key = net.key_with_home("a")
    net.submit("c", key, Write(b"1"))
    net.deliver_all()
    net.submit("b", key)
    net.deliver_all()
    net.submit("c", key, Write(b"2"))
    net.deliver("c", "a")
    (lost_invalidation,) = net.in_flight["a", "b"]
    assert isinstance(lost_invalidation, Inv)
    net.in_flight["a", "b"].clear()
    net.receive("b", "a", Renew(1 << 60))
    (ack,) = (m for m in net.in_flight["a", "b"] if isinstance(m, RenewAck))
    assert ack.pending == (lost_invalidation,)
    assert ack.complete
