"""Tests of a home's list of its latest invalidations. In all of them, a is the key's home."""

import pytest

from cache_support.manual_network import LEASE_MS, ManualNetwork
from mesi_cache.core.directory.invalidations import MAX_INVALIDATIONS
from mesi_cache.core.records import Cas, Delete, Incr, Operation, Write

type Call = tuple[str, Operation | None]  # The node, and its write or None for a read.
type Entry = tuple[str, str, list[str], int]  # The cause, the requester, the holders, the version.

WRITE = Write(b'"text"')


def run(net: ManualNetwork, *calls: Call) -> None:
    for node, operation in calls:
        net.submit(node, net.key_with_home("a"), operation)
        net.deliver_all()


def listed(net: ManualNetwork) -> list[Entry]:
    """Return the home's invalidations, oldest first."""
    invalidations = reversed(net.machines["a"].directory.invalidations)
    return [(entry.cause, entry.by, entry.holders, entry.version) for entry in invalidations]


@pytest.mark.parametrize(
    ("calls", "expected"),
    [
        ([("b", WRITE), ("b", WRITE), ("c", None)], []),
        ([("a", None), ("c", None), ("c", WRITE)], [("write", "c", ["a", "b"], 2)]),
        (
            [("a", None), ("b", WRITE), ("c", None), ("b", WRITE)],
            [("write", "b", ["a"], 2), ("write", "b", ["c"], 3)],
        ),
        ([("c", Cas(7, b"1"))], [("rejected_write", "c", ["b"], 1)]),
        ([("c", Incr(1))], [("rejected_write", "c", ["b"], 1)]),
        ([("a", None), ("c", Cas(7, b"1"))], []),  # The sharers keep their copies.
        ([("c", Delete())], [("delete", "c", ["b"], 2)]),
    ],
)
def test_each_request_has_its_own_entry(calls: list[Call], expected: list[Entry]) -> None:
    net = ManualNetwork("a", "b", "c")
    run(net, ("b", WRITE), *calls)
    assert listed(net) == expected


@pytest.mark.parametrize("operation", [None, WRITE])
def test_expiry_is_not_listed_as_a_write(operation: Operation | None) -> None:
    net = ManualNetwork("a", "b", "c")
    run(net, ("b", Write(b"1", ttl_ms=100)))
    net.advance(200)
    run(net, ("c", operation))
    assert [(cause, holders) for cause, _, holders, _ in listed(net)] == [("expiry", ["b"])]


def test_read_invalidates_an_owner_whose_lease_expires() -> None:
    net = ManualNetwork("a", "b", "c")
    run(net, ("b", WRITE))
    net.submit("c", net.key_with_home("a"))
    net.deliver("c", "a")
    net.advance(2 * LEASE_MS)
    assert listed(net) == [("read", "c", ["b"], 1)]


def test_list_is_bounded() -> None:
    net = ManualNetwork("a", "b", "c")
    run(net, *[("b", WRITE), ("c", WRITE)] * MAX_INVALIDATIONS)
    versions = [version for *_, version in listed(net)]
    assert versions == list(range(MAX_INVALIDATIONS + 1, 2 * MAX_INVALIDATIONS + 1))
