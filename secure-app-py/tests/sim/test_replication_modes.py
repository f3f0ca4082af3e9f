"""The choice between `strict` and `available`, with real nodes in virtual time."""

import asyncio

import pytest

from secure_store import Unavailable
from store_support.simulated_pair import SimulatedPair, simulated

pytestmark = pytest.mark.sim


async def restart(pair: SimulatedPair, **flags: str) -> list[str]:
    """Restart one node at a time with changed flags, and return the nodes' modes."""
    for node in reversed(pair.nodes):
        await pair.stop(node)
        node.flags |= flags
        await pair.start()
    await asyncio.sleep(1)
    return [(await pair.status(node))["mode"] for node in pair.nodes]


@simulated()
async def test_pair_without_witness_loses_no_write_or_revocation(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    await pair.set(a, "k", "old")
    token = (await pair.request(a, "POST", "/tokens", {"roles": ["user"]})).json
    await pair.stop(b)
    for method, path, body in (
        ("POST", "/set", {"key": "k", "value": "new"}),
        ("POST", "/destroy", {"key": "k"}),
        ("DELETE", "/tokens", {"accessor": token["accessor"]}),
    ):
        reply = await pair.request(a, method, path, body)
        assert (reply.status, reply.json["definite"]) == (503, True)
        assert "empty replacement" in reply.json["reason"]
    assert "empty replacement" in str((await pair.get(a, "/readyz")).json)

    a.erase()
    pair.remove_anchors(b)
    b.start()
    await pair.until_listening(b)
    assert await pair.read(b, "k") == "old"
    assert (await pair.promote(b)).status == 200
    assert (await pair.set(b, "k", "new")).status == 503
    a.start()
    await pair.until_written(b, "k", "new")
    assert await pair.read(a, "k") == "new"


@pytest.mark.parametrize("timeout_s", [2.5, 15])
@simulated()
async def test_client_reports_the_remedy_for_a_lost_replica(
    pair: SimulatedPair, timeout_s: float
) -> None:
    pair.b.kill()
    async with pair.client(timeout=timeout_s) as store:
        with pytest.raises(Unavailable, match="add a witness"):
            await store.set("k", 1)


@simulated(replication="available")
async def test_client_reports_the_remedy_for_a_lost_primary(pair: SimulatedPair) -> None:
    pair.a.kill()
    await asyncio.sleep(5)
    async with pair.client() as store:
        with pytest.raises(Unavailable, match="promote the replica"):
            await store.get("k")


@simulated(replication="available")
async def test_only_the_flag_keeps_a_pair_without_witness_available(pair: SimulatedPair) -> None:
    assert await restart(pair) == ["available", "available"]
    await pair.promote(pair.b)
    assert await restart(pair) == ["available", "available"]
    assert await restart(pair, replication="") == ["strict", "strict"]


@simulated(replication="available")
async def test_promoted_node_without_the_flag_is_strict(pair: SimulatedPair) -> None:
    await pair.stop(pair.b)
    pair.b.flags["replication"] = ""
    await pair.start()
    pair.a.kill()
    assert (await pair.promote(pair.b, force=True)).status == 200
    assert (await pair.set(pair.b, "k", 1)).status == 503


@simulated(has_witness=True, is_started=False)
async def test_pair_that_gains_a_witness_survives_a_node(pair: SimulatedPair) -> None:
    witness_flags = {name: pair.a.flags[name] for name in ("witness", "witness_cert")}
    for node in pair.nodes:
        node.flags |= dict.fromkeys(witness_flags, "")
        node.start()
    await pair.until_written(pair.a, "k", 1)
    assert (await pair.status(pair.b))["mode"] == "strict"
    await pair.stop(*pair.nodes)
    for node in pair.nodes:
        node.flags |= witness_flags
    (await pair.start()).kill()
    await pair.until_written(pair.b, "k", 2)


@simulated(has_witness=True, replication="strict")
async def test_pair_with_a_witness_keeps_its_chosen_mode(pair: SimulatedPair) -> None:
    assert await restart(pair, replication="") == ["strict", "strict"]
    primary = await pair.until_ready()
    replacement = pair.other(primary)
    replacement.erase()
    pair.remove_anchors(primary)
    await pair.start()
    await pair.promote(replacement)
    assert await pair.until_ready() is replacement
    assert (await pair.status(replacement))["mode"] == "strict"


@pytest.mark.parametrize("fault", ["partition", "restart"])
@simulated(replication="available")
async def test_replica_stops_serving_before_the_primary_continues_alone(
    pair: SimulatedPair, fault: str
) -> None:
    a, b = pair.nodes
    await pair.set(a, "k", "old")
    token = (await pair.request(a, "POST", "/tokens", {"roles": ["user"]})).json
    if fault == "partition":
        pair.partition(a, b)
    else:
        await pair.stop(b)
    revocation = await pair.request(a, "DELETE", "/tokens", {"accessor": token["accessor"]})
    assert revocation.is_degraded
    if fault == "restart":
        a.kill()
        b.start()
        await pair.until_listening(b)
    for path in ("/get?key=k", "/list", "/watch", "/v1/secret/data/k", "/readyz"):
        assert (await pair.request(b, "GET", path, token=token["token"])).status == 503, path
