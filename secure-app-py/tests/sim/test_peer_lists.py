"""A pair that is configured with `--peers` instead of `--replica` and `--primary`."""

import asyncio

import pytest

from store_support.simulated_host import Host
from store_support.simulated_pair import SimulatedPair, simulated

pytestmark = pytest.mark.sim


def list_first(pair: SimulatedPair, node: Host, first: Host) -> None:
    peers = f"{pair.url(first)},{pair.url(pair.other(first))}"
    node.flags |= {"replica": "", "primary": "", "peers": peers}


@pytest.mark.parametrize("is_first", [True, False])
@simulated(is_started=False)
async def test_different_orders_form_no_cluster(pair: SimulatedPair, is_first: bool) -> None:
    for node in pair.nodes:
        list_first(pair, node, node if is_first else pair.other(node))
        node.start()
        await asyncio.sleep(5)
    assert "same order" in (await pair.get(pair.b, "/readyz")).json["reason"]
    await pair.stop(*pair.nodes)
    for node in pair.nodes:
        list_first(pair, node, pair.b)
    assert await pair.start() is pair.b


@simulated()
async def test_existing_pair_keeps_its_roles_and_data(pair: SimulatedPair) -> None:
    async with pair.client() as store:
        await store.set("key", "value")
        await pair.stop(*pair.nodes)
        for node in pair.nodes:
            list_first(pair, node, pair.b)
        assert await pair.start() is pair.a
        assert (await store.get("key")).value == "value"
