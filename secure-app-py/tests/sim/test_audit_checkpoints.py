"""Tests of how soon the peer stores a checkpoint of each audit entry, in virtual time."""

import asyncio

import pytest

from secure_store.node.engine import CHECKPOINT_INTERVAL_S, TICK_INTERVAL_S
from secure_store.storage.audit.anchors import read_anchors
from secure_store.storage.audit.audit_worker import BATCH_INTERVAL_S
from store_support.simulated_host import Host
from store_support.simulated_pair import SimulatedPair, simulated

pytestmark = [pytest.mark.sim, pytest.mark.full]

DOCUMENTED_LIMIT_S = 1.0
LOAD_S = 2.0
STEP_S = 0.01


def anchors(pair: SimulatedPair, node: Host) -> list[int]:
    """Return the sequence numbers of the checkpoints that the node's peer has stored."""
    return [checkpoint.seq for checkpoint in read_anchors(pair.anchors_path(pair.other(node)))[1]]


async def run_load(pair: SimulatedPair, seconds: float) -> None:
    """Add entries to both logs. The writes leave no pause in which a heartbeat would be sent."""
    deadline_s = pair.loop.time() + seconds
    while pair.loop.time() < deadline_s:
        await asyncio.gather(
            pair.set(pair.a, "k", 1), pair.get(pair.b, "/list"), asyncio.sleep(2 * STEP_S)
        )


async def measure_longest_delay_s(pair: SimulatedPair, node: Host, load: asyncio.Task) -> float:
    """Return the longest time for which an entry has lacked an anchor, during and after `load`."""
    appended_s: dict[int, float] = {}
    longest_s = 0.0
    while not load.done() or appended_s:
        now_s, anchor = pair.loop.time(), pair.other(node).node.checkpoints.last_anchor
        appended_s.setdefault(node.node.audit.last_seq, now_s)
        appended_s = {seq: time_s for seq, time_s in appended_s.items() if seq > anchor.seq}
        longest_s = max(longest_s, now_s - min(appended_s.values(), default=now_s))
        assert longest_s < 2 * DOCUMENTED_LIMIT_S
        await asyncio.sleep(STEP_S)
    return longest_s


@pytest.mark.parametrize("sync_s", [0.0002, 0.06, 0.19])
@simulated()
async def test_each_entry_is_anchored_within_a_second(pair: SimulatedPair, sync_s: float) -> None:
    await asyncio.sleep(DOCUMENTED_LIMIT_S)
    for node in pair.nodes:
        node.sync_s = sync_s
    load = asyncio.create_task(run_load(pair, LOAD_S))
    delays_s = await asyncio.gather(*(measure_longest_delay_s(pair, n, load) for n in pair.nodes))
    limit_s = BATCH_INTERVAL_S + CHECKPOINT_INTERVAL_S + TICK_INTERVAL_S + 3 * sync_s
    assert max(delays_s) <= limit_s < DOCUMENTED_LIMIT_S


@simulated()
async def test_writes_do_not_cause_further_checkpoints(pair: SimulatedPair) -> None:
    await asyncio.sleep(DOCUMENTED_LIMIT_S)
    counts = [len(anchors(pair, node)) for node in pair.nodes]
    await run_load(pair, LOAD_S)
    for node, count in zip(pair.nodes, counts, strict=True):
        assert len(anchors(pair, node)) - count <= LOAD_S / CHECKPOINT_INTERVAL_S + 1


@pytest.mark.parametrize("load_s", [0.4, 0.5, 0.6])  # Each ends at another point of the interval.
@pytest.mark.parametrize("event", ["primary_stops", "replica_stops", "promotion"])
@simulated()
async def test_synced_entries_are_anchored_before_the_link_closes(
    pair: SimulatedPair, event: str, load_s: float
) -> None:
    a, b = pair.nodes
    await run_load(pair, load_s)
    synced = {node: node.node.audit.seq for node in pair.nodes}
    if event == "primary_stops":
        await pair.stop(a)
        del synced[b]  # The primary exits without waiting for the replica's last checkpoint.
    elif event == "replica_stops":
        await pair.stop(b)
        del synced[a]
    else:
        assert (await pair.promote(b)).status == 200
        pair.partition(a, b)  # The next link would carry checkpoints too.
    await asyncio.sleep(DOCUMENTED_LIMIT_S)
    for node, seq in synced.items():
        assert anchors(pair, node)[-1] >= seq
