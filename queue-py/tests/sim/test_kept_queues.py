"""Simulations of the queues that subscriptions and redrive policies refer to."""

import asyncio
import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

from message_queue.core.backup_records import QueueRecord, TopicRecord
from message_queue.core.operations import (
    Configure,
    Export,
    ExportPage,
    NewMessage,
    Publication,
    Publish,
    Purge,
    Redrive,
    ShowQueue,
    Subscribe,
    Subscription,
)
from message_queue.core.placement.ring import partition_of
from message_queue.node.node import QueueNode
from queue_support.sim.scripted import ScriptedCluster, bodies, run_script

pytestmark = [pytest.mark.sim, pytest.mark.full]

SNS = Subscription(must_exist=True)
SUBSCRIBE = Subscribe("orders", "audit", SNS)
POLICY = Configure("jobs", b'{"sqs": {}, "dead_letter": "failed", "max_deliveries": 1}')
PUBLISH = Publish("orders", (Publication(NewMessage(b"17")),))


async def restart(cluster: ScriptedCluster) -> None:
    await cluster.sleep(0.5)  # The topic removes the messages that it has delivered.
    cluster.power_cut()
    await cluster.start_all()


async def exists(cluster: ScriptedCluster, queue: str) -> bool:
    status = (await cluster.request(ShowQueue(queue))).status
    assert status in (200, 404)
    return status == 200


async def create_by_message(cluster: ScriptedCluster, queue: str) -> None:
    [message_id] = await cluster.produce(queue, 0)
    await cluster.consume(queue)
    await cluster.ack(message_id)


async def store_without_mark(cluster: ScriptedCluster, op: Subscribe | Configure) -> None:
    """Store a reference as release 0.3.0 did."""
    name = op.topic if isinstance(op, Subscribe) else op.queue

    async def store(node: QueueNode) -> None:
        leader = node.leaders[partition_of(name)]
        if isinstance(op, Subscribe):
            leader.fanout.topics.subscribe(0, op)
        else:
            leader.machine.configure(0, op)
        leader.process_output()

    await cluster.spawn(store, cluster.roles(name)[0])
    await cluster.sleep(0.5)


async def exhaust_a_message(cluster: ScriptedCluster, queue: str, receives: int = 2) -> None:
    """Let a message's leases expire. An SQS queue moves it only at the following receive."""
    await cluster.produce(queue, "poison")
    for _ in range(receives):
        await cluster.consume(queue, visibility_ms=100)
        await cluster.sleep(1)


async def exported(cluster: ScriptedCluster, name: str) -> Any:
    response = await cluster.request(Export(partition_of(name), 0, 0))
    [record] = msgspec.msgpack.decode(response.body, type=ExportPage).records
    return msgspec.json.decode(record, type=QueueRecord | TopicRecord)


@pytest.mark.parametrize("is_marked", [True, False])
def test_subscription_keeps_its_queue_until_it_is_deleted(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, is_marked: bool
) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await create_by_message(cluster, "audit")
        await (cluster.call(SUBSCRIBE) if is_marked else store_without_mark(cluster, SUBSCRIBE))
        await restart(cluster)
        assert await exists(cluster, "audit")
        await cluster.call(PUBLISH)
        assert bodies(await cluster.consume("audit")) == [17]

        await cluster.call(Purge("audit", delete=True))
        await cluster.call(Subscribe("orders", "audit", SNS, create_topic=False))
        await restart(cluster)
        await cluster.call(PUBLISH)
        assert not await exists(cluster, "audit")
        nodes = [machine.node for machine in cluster.machines if machine.node]
        assert sum(node.metrics.copies_dropped for node in nodes) == 1

    run_script(tmp_path, script)
    assert any("audit" in line and "orders" in line for line in caplog.messages)


def test_subscription_keeps_a_queue_that_a_message_has_created_again(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.call(SUBSCRIBE)
        await cluster.call(Purge("audit", delete=True))
        await create_by_message(cluster, "audit")
        await cluster.call(PUBLISH)
        await cluster.call(Purge("audit"))
        await restart(cluster)
        assert await exists(cluster, "audit")

    run_script(tmp_path, script)


def test_rejected_subscription_creates_no_queue(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        response = await cluster.request(Subscribe("orders", "audit", create_topic=False))
        assert response.status == 404
        assert not await exists(cluster, "audit")

    run_script(tmp_path, script)


@pytest.mark.parametrize("is_marked", [True, False])
def test_redrive_policy_keeps_its_target_until_it_is_deleted(
    tmp_path: Path, is_marked: bool
) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await create_by_message(cluster, "failed")
        await (cluster.call(POLICY) if is_marked else store_without_mark(cluster, POLICY))
        await restart(cluster)
        await exhaust_a_message(cluster, "jobs")
        assert bodies(await cluster.consume("failed")) == ["poison"]

        await cluster.call(Purge("failed", delete=True))
        await cluster.configure("jobs", visibility_ms=5000)
        await restart(cluster)
        await exhaust_a_message(cluster, "jobs")
        assert not await exists(cluster, "failed")

    run_script(tmp_path, script)


def test_restored_references_do_not_bring_deleted_queues_back(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        for op, queue in ((SUBSCRIBE, "audit"), (POLICY, "failed")):
            await cluster.call(op)
            await cluster.call(Purge(queue, delete=True))
        topic, source = await exported(cluster, "orders"), await exported(cluster, "jobs")
        await cluster.call(Subscribe("restored", "audit", topic.subscriptions["audit"]))
        await cluster.call(Configure("restored", msgspec.json.encode(source.settings)))
        assert not await exists(cluster, "audit")
        assert not await exists(cluster, "failed")

    run_script(tmp_path, script)


def test_redrive_creates_a_forgotten_source_again(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await exhaust_a_message(cluster, "jobs", receives=5)
        await restart(cluster)
        assert not await exists(cluster, "jobs")
        await cluster.call(Redrive("jobs.dead", must_exist=True))
        assert bodies(await cluster.consume("jobs")) == ["poison"]

    run_script(tmp_path, script)


def test_keeping_a_queue_does_not_undo_a_concurrent_change(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        changes = [json.dumps(change).encode() for change in ({"max_length": 3}, {})]
        await asyncio.gather(*[cluster.request(Configure("audit", change)) for change in changes])
        assert (await cluster.call(ShowQueue("audit")))["settings"]["max_length"] == 3

    run_script(tmp_path, script)
