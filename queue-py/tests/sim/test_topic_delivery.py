"""Scripted simulations of topics. `test_servers.py` covers them under random faults."""

import asyncio
import json
from itertools import count
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest

from message_queue.core.delivery import topics
from message_queue.core.delivery.message import TOPIC_LOG_PREFIX
from message_queue.core.operations import (
    ConfigureTopic,
    DeleteTopic,
    Export,
    ExportPage,
    NewMessage,
    Operation,
    Produce,
    Publication,
    Publish,
    Purge,
    Response,
    ShowQueue,
    ShowTopic,
    Subscribe,
    Subscription,
    Transfer,
    Unsubscribe,
)
from message_queue.core.placement.ring import PARTITIONS, partition_of
from message_queue.core.topic_filter import Filter
from message_queue.node.node import QueueNode
from message_queue.node.partition import partition_leader
from message_queue.node.service import NodeService
from message_queue.node.topics.fanout import Fanout
from queue_support.sim.scripted import ScriptedCluster, bodies, run_script

pytestmark = [pytest.mark.sim, pytest.mark.full]


def publish(*values: object, **fields: Any) -> Publish:
    messages = [NewMessage(json.dumps(value).encode(), **fields) for value in values]
    return Publish("orders", tuple(map(Publication, messages)))


async def pending(cluster: ScriptedCluster) -> dict[str, int]:
    topic = await cluster.call(ShowTopic("orders"))
    return {item["queue"]: item["pending"] for item in topic["subscriptions"]}


def held_messages(cluster: ScriptedCluster) -> int:
    nodes = [machine.node for machine in cluster.machines if machine.node]
    return sum(
        leader.machine.queues.table.held for node in nodes for leader in node.leaders.values()
    )


def test_subscribers_receive_matching_messages_with_their_properties(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        assert (await cluster.request(publish(0))).status == 404
        await cluster.call(Subscribe("orders", "all"))
        await cluster.call(Subscribe("orders", "eu.fifo", Subscription({"region": "eu"})))
        await cluster.call(Subscribe("orders", "sns", Subscription(envelope=True)))
        message = NewMessage(b"1", b'{"region":"eu"}', group_id="g", dedupe_id="once")
        op = Publish("orders", (Publication(message, NewMessage(b'"wrapped"')),))
        assert (await cluster.call(op))["copies"] == 3
        [copy] = await cluster.consume("eu.fifo")
        assert (copy["topic"], copy["headers"], copy["group_id"]) == (
            "orders",
            {"region": "eu"},
            "g",
        )
        assert (await cluster.call(op))["duplicate"]
        assert (await cluster.call(publish(2, priority=9)))["copies"] == 2
        await cluster.call(publish(3, delay_ms=1000))
        assert bodies(await cluster.consume("all")) == [2, 1]
        assert bodies(await cluster.consume("sns")) == [2, "wrapped"]
        assert bodies(await cluster.consume("all", wait_ms=2000)) == [3]
        assert await cluster.consume("eu.fifo") == []
        queues = await cluster.spawn(lambda node: NodeService(node).queues())
        assert [stats["queue"] for stats in queues["queues"]] == ["all", "eu.fifo", "sns"]

    run_script(tmp_path, script)


def test_full_subscriber_blocks_no_other_and_catches_up_after_a_power_cut(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.configure("slow", max_length=7)
        for queue in ("fast", "slow"):
            await cluster.call(Subscribe("orders", queue))
        await cluster.call(publish(*range(20)))
        await cluster.call(publish("expires", ttl_ms=500))
        await cluster.call(publish(20))
        assert bodies(await cluster.consume("fast", visibility_ms=0)) == [*range(20), "expires", 20]
        assert await pending(cluster) == {"fast": 0, "slow": 15}
        cluster.power_cut()
        await cluster.start_all()
        for queue in ("fast", "slow"):
            received = []
            while messages := await cluster.consume(queue, wait_ms=1500):
                received += bodies(messages)
                for message in messages:
                    await cluster.ack(message["id"])
            assert received == list(range(21))
        assert held_messages(cluster) == 0

    run_script(tmp_path, script)


def test_unsubscribe_and_delete_discard_pending_messages(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        for queue in ("a", "b"):
            await cluster.configure(queue, max_length=1)
            await cluster.call(Subscribe("orders", queue))
        await cluster.call(publish(1, 2))
        await cluster.call(Unsubscribe("orders", "a"))
        await cluster.call(Subscribe("orders", "a"))
        await cluster.configure("a", max_length=None)
        await cluster.call(publish(3))
        assert bodies(await cluster.consume("a")) == [1, 3]
        await cluster.call(DeleteTopic("orders"))
        await cluster.sleep(0.5)
        assert held_messages(cluster) == 3
        await cluster.call(ConfigureTopic("other", {"owner": "shop"}))
        cluster.power_cut()
        await cluster.start_all()
        assert await cluster.spawn(lambda node: NodeService(node).topics()) == {
            "topics": [{"topic": "other", "attributes": {"owner": "shop"}, "subscriptions": []}],
            "complete": True,
        }

    run_script(tmp_path, script)


def test_deleted_queue_stays_deleted_if_it_must_exist(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.configure("inbox")
        await cluster.call(Subscribe("orders", "inbox", Subscription(must_exist=True)))
        await cluster.call(Purge("inbox", delete=True))
        await cluster.call(publish(1))
        assert (await cluster.request(ShowQueue("inbox"))).status == 404
        assert await pending(cluster) == {"inbox": 0}
        invalid = Subscribe("orders", "inbox", Subscription({"kind": {"unknown": 1}}))
        assert (await cluster.request(invalid)).status == 400

    run_script(tmp_path, script)


def test_next_leader_knows_the_progress_of_subscribers_ahead_of_a_full_one(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        limits = {"slow": 1, "faster": 3, "deleted": None}
        for queue, max_length in limits.items():
            await cluster.configure(queue, max_length=max_length)
            await cluster.call(Subscribe("orders", queue))
        await cluster.call(publish(*range(5)))
        await cluster.sleep(0.5)
        await cluster.call(Purge("deleted", delete=True))
        cluster.power_cut()
        await cluster.start_all()
        assert await cluster.consume("deleted", wait_ms=2000) == []
        assert await pending(cluster) == {"slow": 4, "faster": 2, "deleted": 0}

    run_script(tmp_path, script)


def test_next_leader_does_not_resend_copies_that_a_deleted_queue_rejected(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.configure("slow", max_length=1)
        for queue in ("slow", "deleted"):
            await cluster.call(Subscribe("orders", queue, Subscription(must_exist=True)))
        await cluster.call(Purge("deleted", delete=True))
        await cluster.call(publish(*range(5)))
        await cluster.sleep(0.5)
        await cluster.configure("deleted")
        cluster.power_cut()
        await cluster.start_all()
        assert await cluster.consume("deleted", wait_ms=2000) == []

    run_script(tmp_path, script, nodes=1)


def test_log_of_a_topic_is_not_a_queue(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        topic = next(
            name
            for name in map(str, count())
            if partition_of(name) == partition_of(TOPIC_LOG_PREFIX + name)
        )
        await cluster.call(Subscribe(topic, "inbox"))
        await cluster.call(Publish(topic, (Publication(NewMessage(b"1")),)))
        produce = Produce(TOPIC_LOG_PREFIX + topic, (NewMessage(b"2"),), must_exist=True)
        assert (await cluster.request(produce)).status == 404
        owner = cluster.roles(topic)[0].node
        assert owner is not None
        assert NodeService(owner).local_settings(produce.queue) is None

    run_script(tmp_path, script)


@pytest.mark.parametrize(("size", "limit"), [(1, PARTITIONS), (100_000, 4)])
def test_transfers_in_flight_are_limited_and_pass_an_unavailable_partition(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int, limit: int
) -> None:
    queues = [f"q{number}" for number in range(100)]
    reachable = [queue for queue in queues if partition_of(queue) % 8]
    execute = QueueNode.execute
    in_flight = peak = 0

    async def count_transfers(node: QueueNode, op: Operation) -> Response:
        nonlocal in_flight, peak
        if not isinstance(op, Transfer):
            return await execute(node, op)
        if op.queue not in reachable:
            await asyncio.Event().wait()
        in_flight += 1
        peak = max(peak, in_flight)
        try:
            return await execute(node, op)
        finally:
            in_flight -= 1

    async def script(cluster: ScriptedCluster) -> None:
        for queue in queues:
            await cluster.call(Subscribe("orders", queue))
        await cluster.call(publish("x" * size))
        await cluster.sleep(2)
        assert await pending(cluster) == {queue: queue not in reachable for queue in queues}

    monkeypatch.setattr(QueueNode, "execute", count_transfers)
    run_script(tmp_path, script, nodes=1)
    assert 1 < peak <= limit


def test_backup_spreads_the_pending_copies_of_a_message_over_pages(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        for queue in "edcba":
            await cluster.configure(queue, max_length=1)
            await cluster.produce(queue, 0)
            await cluster.call(Subscribe("orders", queue))
        await cluster.call(publish("x" * 600_000, "y"))
        page, copies = ExportPage([], 0, 0), []
        while not page.upto or page.position != page.upto:
            export = Export(partition_of("orders"), page.position, page.upto, page.after_queue)
            response = await cluster.request(export)
            assert len(response.body) < 2 << 20
            page = msgspec.msgpack.decode(response.body, type=ExportPage)
            records = map(json.loads, page.records)
            copies += [item["queue"] + item["body"][1] for item in records if "pending" in item]
        assert copies == [queue + body for body in "xy" for queue in "abcde"]

    run_script(tmp_path, script, nodes=1)


def test_batch_size_is_limited_by_the_number_of_subscriptions(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        for number in range(125):
            await cluster.call(Subscribe("orders", f"q{number}", Subscription({"kind": "a"})))
        assert (await cluster.request(publish(*range(800)))).status == 201
        assert (await cluster.request(publish(*range(801)))).status == 400

    run_script(tmp_path, script, nodes=1)


async def subscribe_tenants(cluster: ScriptedCluster, count: int) -> None:
    for tenant in range(count):
        subscription = Subscription({"kind": "order", "tenant": tenant})
        await cluster.call(Subscribe("orders", f"q{tenant}", subscription))


def publish_for_tenants(*tenants: int) -> Publish:
    """Return a publish with a message for each tenant, whose body is its position in the batch."""
    messages = [
        NewMessage(b"%d" % position, b'{"kind":"order","tenant":%d}' % tenant)
        for position, tenant in enumerate(tenants)
    ]
    return Publish("orders", tuple(map(Publication, messages)))


def spy(cls: type, name: str) -> Any:
    return mock.patch.object(cls, name, autospec=True, side_effect=getattr(cls, name))


def test_message_is_matched_and_read_only_for_its_recipient(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await subscribe_tenants(cluster, 30)
        await cluster.configure("q0", max_length=1)
        await cluster.call(publish_for_tenants(0, 0))
        with spy(Filter, "match_directly") as match, spy(Fanout, "receives") as receives:
            await cluster.call(publish_for_tenants(*range(1, 11), *range(1, 11)))
        assert match.call_count <= 2 * 20  # The first filter is indexed by the shared header.
        assert sum(call.args[1].queue != "q0" for call in receives.call_args_list) == 20
        assert bodies(await cluster.consume("q3")) == [2, 12]
        assert [queue for queue, count in (await pending(cluster)).items() if count] == ["q0"]

    run_script(tmp_path, script, nodes=1)


def test_delivery_to_all_subscribers_checks_each_one_a_few_times(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        for number in range(40):
            await cluster.call(Subscribe("orders", f"q{number}"))
        with spy(topics.Subscriber, "lacks") as lacks, spy(topics.Topic, "position") as position:
            await cluster.call(publish(1))
        assert lacks.call_count + position.call_count <= 5 * 40
        assert not any((await pending(cluster)).values())

    run_script(tmp_path, script, nodes=1)


@pytest.mark.parametrize("has_power_cut", [False, True])
def test_stalled_subscriber_receives_more_messages_than_it_has_spans(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_power_cut: bool
) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await subscribe_tenants(cluster, 3)
        await cluster.configure("q0", max_length=1)
        await cluster.call(publish_for_tenants(*[0, 1] * 10))
        fanout = cluster.roles("orders")[0].node.leaders[partition_of("orders")].fanout
        assert len(fanout.topics.subscriber("orders", "q0").spans) <= 3
        if has_power_cut:
            cluster.power_cut()
            await cluster.start_all()
        await cluster.call(publish_for_tenants(2, 0))
        await cluster.configure("q0", max_length=None)
        await cluster.sleep(2)
        assert bodies(await cluster.consume("q0")) == [*range(0, 20, 2), 1]
        assert bodies(await cluster.consume("q1")) == [*range(1, 20, 2)]
        assert held_messages(cluster) == 22  # The topic's log is empty.

    monkeypatch.setattr(topics, "MAX_SPANS", 3)
    run_script(tmp_path, script, nodes=1)


def test_publish_that_commits_after_its_timeout_is_delivered(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await subscribe_tenants(cluster, 2)
        owner, *followers = cluster.roles("orders")
        for follower in followers:
            follower.process.pause()
        with mock.patch.object(partition_leader, "COMMIT_TIMEOUT_S", 0.01):
            response = await cluster.request(publish_for_tenants(1), owner)
        assert json.loads(response.body)["error"] == "No quorum"
        for follower in followers:
            follower.process.resume()
        assert bodies(await cluster.consume("q1", wait_ms=2000)) == [0]

    run_script(tmp_path, script)
