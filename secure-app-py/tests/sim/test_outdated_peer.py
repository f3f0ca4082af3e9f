"""A node whose peer runs release 0.4.0 or earlier, in virtual time."""

import asyncio
import shutil
from contextlib import AbstractContextManager
from unittest import mock

import pytest

from secure_store.vendor.nodekit.peers import connections
from secure_store.vendor.nodekit.peers.handshake import OUTDATED_PEER, OutdatedPeerError
from store_support.simulated_pair import SimulatedPair, simulated

pytestmark = pytest.mark.sim


def outdated_handshakes() -> AbstractContextManager[object]:
    """Make every handshake look like that of an outdated node."""
    return mock.patch.object(connections, "decode_first_frame", side_effect=OutdatedPeerError)


@simulated(has_witness=True)
async def test_log_and_status_explain_the_refusal(pair: SimulatedPair) -> None:
    await pair.stop(*pair.hosts)
    with outdated_handshakes():
        for host in pair.hosts:
            host.start()
        await asyncio.sleep(5)
        assert all(host.has_logged(OUTDATED_PEER) for host in pair.hosts)
        for node in pair.nodes:
            status = await pair.status(node)
            assert OUTDATED_PEER in status["apart"]
            assert OUTDATED_PEER in status["witness"]["reason"]


@pytest.mark.parametrize("is_primary", [True, False])
@simulated()
async def test_empty_node_forms_no_second_cluster(pair: SimulatedPair, is_primary: bool) -> None:
    await pair.until_written(pair.a, "k", "kept")
    empty = pair.a if is_primary else pair.b
    outdated = pair.other(empty)
    if is_primary:
        assert (await pair.promote(outdated)).status == 200
        await pair.until_ready()
    await pair.stop(empty)
    shutil.rmtree(empty.directory)
    empty.flags.pop("primary", None)  # Without this flag, an empty node may bootstrap.

    async def check_refusal() -> None:
        await asyncio.sleep(5)
        assert (await pair.set(empty, "k", "lost")).status == (503 if is_primary else 421)
        assert OUTDATED_PEER in (await pair.get(empty, "/readyz")).json["reason"]

    with outdated_handshakes():
        empty.start()
        await check_refusal()
        await pair.until_written(outdated, "other", 1)
        await pair.stop(outdated)
        await check_refusal()
    pair.remove_anchors(outdated)
    assert await pair.start() is outdated
    assert await pair.read(empty, "k") == "kept"


@simulated(is_started=False)
async def test_empty_pair_bootstraps_after_the_upgrade(pair: SimulatedPair) -> None:
    pair.b.flags.pop("primary")
    with outdated_handshakes():
        pair.b.start()
        await pair.until_listening(pair.b)
        pair.a.start()
        await asyncio.sleep(5)
        assert (await pair.set(pair.a, "k", 1)).status == 503
        await pair.stop(pair.b)
    assert await pair.start() is pair.a
