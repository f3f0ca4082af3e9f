"""Simulations of the rules that a queue applies to a topic's copies, and of dropped messages."""

import json
from datetime import datetime, timedelta
from itertools import count
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest

from message_queue.core.backup_records import MessageRecord
from message_queue.core.delivery.copies import SEPARATOR, LoggedMessage
from message_queue.core.delivery.message import TOPIC_LOG_PREFIX
from message_queue.core.delivery.results import Outcome
from message_queue.core.operations import (
    DeleteTopic,
    Export,
    ExportPage,
    NewMessage,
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
from message_queue.core.placement.ring import partition_of
from message_queue.core.topic_filter import body_filter
from message_queue.node.service import NodeService
from queue_support.sim.scripted import ScriptedCluster, bodies, run_script

pytestmark = [pytest.mark.sim, pytest.mark.full]


def publish(*values: object, topic: str = "ticks", **fields: Any) -> Publish:
    messages = [NewMessage(json.dumps(value).encode(), **fields) for value in values]
    return Publish(topic, tuple(map(Publication, messages)))


async def subscribe(cluster: ScriptedCluster, queue: str, **settings: object) -> None:
    await cluster.configure(queue, **settings)
    await cluster.call(Subscribe("ticks", queue))


async def pending(cluster: ScriptedCluster) -> list[int]:
    return [item["pending"] for item in (await cluster.call(ShowTopic("ticks")))["subscriptions"]]


def total(cluster: ScriptedCluster, counter: str) -> int:
    nodes = [machine.node for machine in cluster.machines if machine.node]
    return sum(node.metrics.as_json()[counter] for node in nodes)


def logged_drops(caplog: pytest.LogCaptureFixture, queue: str) -> int:
    records = [record for record in caplog.records if record.name.endswith("drop_reporter")]
    return sum(
        argument
        for record in records
        for argument in record.args
        if queue in record.args and isinstance(argument, int)
    )


def test_pending_copies_expire_with_the_retention_of_their_queue(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await subscribe(cluster, "slow", max_length=2, retention_ms=3000)
        await cluster.call(publish(*range(1000)))
        await cluster.call(publish(*range(1000)))
        assert await pending(cluster) == [1998]
        owner = cluster.roles("ticks")[0].node
        assert b'queue_pending{queue="slow",topic="ticks"} 1998' in (
            NodeService(owner).metrics_prometheus()
        )
        await cluster.sleep(4.5)
        assert await pending(cluster) == [0]
        assert await cluster.consume("slow") == []
        assert total(cluster, "copies_dropped") + total(cluster, "messages_expired") == 2000
        await cluster.call(publish("fresh"))
        [fresh] = await cluster.consume("slow")
        assert fresh["body"] == "fresh"
        await cluster.ack(fresh["id"])
        await cluster.sleep(60)
        assert logged_drops(caplog, "slow") == 2000

    run_script(tmp_path, script)


def test_retention_counts_from_the_publish_even_across_a_power_cut(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await subscribe(cluster, "slow", max_length=1, retention_ms=20_000)
        await cluster.call(publish("first", "late"))
        expires_s = cluster.loop.time() + 20
        [first] = await cluster.consume("slow")
        await cluster.sleep(10)
        await cluster.ack(first["id"])
        await cluster.sleep(1.5)
        assert (await cluster.call(ShowQueue("slow")))["oldest_age_ms"] >= 11_000
        cluster.power_cut()
        await cluster.start_all()
        assert bodies(await cluster.consume("slow", visibility_ms=0)) == ["late"]
        await cluster.sleep(expires_s + 2 - cluster.loop.time())
        assert await cluster.consume("slow") == []

    run_script(tmp_path, script)


def test_each_queue_delays_its_own_copies(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await subscribe(cluster, "delayed", sqs={"DelaySeconds": "5"})
        await subscribe(cluster, "invalid", sqs={"DelaySeconds": "soon"})
        await cluster.call(publish("plain"))
        await cluster.call(publish("longer", delay_ms=8000))
        assert bodies(await cluster.consume("invalid")) == ["plain"]
        await cluster.sleep(4.7)
        assert await cluster.consume("delayed") == []
        await cluster.sleep(0.6)
        assert bodies(await cluster.consume("delayed")) == ["plain"]
        await cluster.sleep(3)
        assert bodies(await cluster.consume("delayed")) == ["longer"]

    run_script(tmp_path, script)


def test_restored_pending_copy_keeps_the_time_of_its_publish(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await subscribe(cluster, "slow", max_length=1, sqs={"DelaySeconds": "20"})
        await cluster.call(publish("first", "pending"))
        await cluster.sleep(21)
        [first] = await cluster.consume("slow")
        page = (await cluster.request(Export(partition_of("ticks"), 0, 0))).body
        record = msgspec.json.decode(
            msgspec.msgpack.decode(page, type=ExportPage).records[-1], type=MessageRecord
        )
        message = record.to_message(record.enqueued_ms + 21_000)
        await cluster.configure("restored", sqs={"DelaySeconds": "20"})
        assert (await cluster.request(Transfer("restored", "backup", 1, (1,), (message,)))).messages
        [copy] = await cluster.consume("restored")
        times = [datetime.fromisoformat(each["enqueued_at"]) for each in (first, copy)]
        assert (copy["body"], abs(times[0] - times[1]) < timedelta(seconds=1)) == ("pending", True)

    run_script(tmp_path, script)


@pytest.mark.parametrize("is_full_at_first", [False, True])
def test_purge_also_discards_pending_copies(tmp_path: Path, is_full_at_first: bool) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await subscribe(cluster, "slow", max_length=2)
        await subscribe(cluster, "other", max_length=2)
        if is_full_at_first:
            await cluster.produce("slow", "a", "b")
        for number in range(10):
            await cluster.call(publish(number))
        assert (await cluster.call(Purge("slow")))["messages"] == (12 if is_full_at_first else 10)
        await cluster.call(publish("after"))
        assert total(cluster, "messages_purged") == 2
        assert total(cluster, "copies_dropped") == (10 if is_full_at_first else 8)
        cluster.power_cut()
        await cluster.start_all()
        await cluster.sleep(1.5)
        assert bodies(await cluster.consume("slow")) == ["after"]
        assert await pending(cluster) == [9, 0]

    run_script(tmp_path, script)


def test_every_other_drop_of_a_copy_is_counted_and_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        for queue in ("a", "b"):
            await subscribe(cluster, queue, max_length=1)
        await cluster.call(publish(0))
        await cluster.call(publish(1, ttl_ms=500))
        await cluster.call(publish(2, 3))
        await cluster.sleep(2)
        assert total(cluster, "copies_dropped") == 2
        await cluster.call(Unsubscribe("ticks", "a"))
        await cluster.call(DeleteTopic("ticks"))
        await cluster.sleep(0.5)
        assert (total(cluster, "copies_dropped"), total(cluster, "messages_purged")) == (6, 0)
        assert (logged_drops(caplog, "a"), logged_drops(caplog, "b")) == (3, 3)

    run_script(tmp_path, script)


@pytest.mark.parametrize(("purges_first", "must_exist"), [(False, False), (True, True)])
def test_deletion_discards_pending_copies(
    tmp_path: Path, purges_first: bool, must_exist: bool
) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.configure("slow", max_length=2)
        await cluster.call(Subscribe("ticks", "slow", Subscription(must_exist=must_exist)))
        await cluster.call(publish(*range(50)))
        await cluster.sleep(2)
        if purges_first:
            await cluster.call(Purge("slow"))
        await cluster.call(Purge("slow", delete=True))
        assert total(cluster, "copies_dropped") == 48
        if must_exist:
            await cluster.configure("slow")
        cluster.power_cut()
        await cluster.start_all()
        await cluster.sleep(1.5)
        assert (await cluster.request(ShowQueue("slow"))).status == (200 if must_exist else 404)
        await cluster.call(publish("after"))
        assert bodies(await cluster.consume("slow")) == ["after"]

    run_script(tmp_path, script)


def test_deletion_finds_a_topic_that_has_never_reached_the_owner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await subscribe(cluster, "slow")
        inbox = cluster.roles("slow")[0].node.leaders[partition_of("slow")].inbox
        with monkeypatch.context() as patch:
            patch.setattr(inbox, "accept", lambda *_, **__: Outcome.TRANSFER_PENDING)
            await cluster.call(publish(1, 2))
            await cluster.call(Purge("slow", delete=True))
        assert await cluster.consume("slow", wait_ms=2000) == []
        # Any purge in the partition removes the position, but only after the subscription ends.
        neighbor = next(
            name for name in map(str, count()) if partition_of(name) == partition_of("slow")
        )
        await cluster.call(Purge(neighbor))
        assert inbox.positions()
        await cluster.call(Unsubscribe("ticks", "slow"))
        await cluster.call(Purge(neighbor))
        assert not inbox.positions()

    run_script(tmp_path, script, nodes=1)


def test_deletion_does_not_examine_the_other_subscriptions(tmp_path: Path) -> None:
    """Otherwise, deleting all subscribers of a large topic concurrently would stall its owner."""

    async def script(cluster: ScriptedCluster) -> None:
        for queue in ("slow", "other"):
            await subscribe(cluster, queue, max_length=1)
        await cluster.call(publish(1, 2))
        topics = cluster.roles("ticks")[0].node.leaders[partition_of("ticks")].fanout.topics
        with mock.patch.object(topics, "pending", wraps=topics.pending) as count_pending:
            await cluster.call(Purge("slow", delete=True))
        assert {call.args[1].queue for call in count_pending.call_args_list} == {"slow"}

    run_script(tmp_path, script, nodes=1)


@pytest.mark.parametrize("is_deferred", [False, True])
def test_backup_and_transfer_select_the_same_copies(tmp_path: Path, is_deferred: bool) -> None:
    """Deferred matches are those of the entries that release 0.5.0 has stored."""
    filters = {
        "costly": body_filter({"tags": [{"prefix": "x"}] * 150}),
        "by-body": body_filter({"n": [1, 3]}),
        "by-attribute": {"kind": "k2"},
        "all": None,
    }
    publications = [
        Publication(
            NewMessage(json.dumps({"n": n, "tags": tags}).encode()), None, b'{"kind":["k%d"]}' % n
        )
        for n, tags in enumerate([["a"] * 5000, ["a"] * 600, ["a"] * 9000 + ["x"], ["x"]])
    ]
    expected = {"costly": [2, 3], "by-body": [1, 3], "by-attribute": [2], "all": [0, 1, 2, 3]}

    async def script(cluster: ScriptedCluster) -> None:
        for queue, document in filters.items():
            await cluster.configure(queue, max_length=1)
            await cluster.produce(queue, "filler")
            await cluster.call(Subscribe("ticks", queue, Subscription(document)))
        if is_deferred:
            targets = SEPARATOR.join(["", *filters, ""])
            entries = [
                LoggedMessage(targets, 0, item.message, None, "", targets, item.attributes)
                for item in publications
            ]
            messages = tuple(NewMessage(msgspec.msgpack.encode(entry)) for entry in entries)
            [owner], responses = cluster.machines, list[Response]()
            op = Produce(TOPIC_LOG_PREFIX + "ticks", messages, batch=True)
            owner.run(owner.node.begin, partition_of("ticks"), op, responses.append)
            await cluster.until(lambda: responses)
        else:
            await cluster.call(Publish("ticks", tuple(publications)))
        cluster.power_cut()
        await cluster.start_all()
        page, saved = ExportPage([], 0, 0), {queue: [] for queue in filters}
        while not page.upto or page.position != page.upto:
            export = Export(partition_of("ticks"), page.position, page.upto, page.after_queue)
            page = msgspec.msgpack.decode((await cluster.request(export)).body, type=ExportPage)
            for record in (json.loads(page.records[index]) for index in page.copies):
                saved[record["queue"]].append(json.loads(record["body"])["n"])
        assert saved == expected
        for queue in filters:
            await cluster.configure(queue, max_length=None)
        await cluster.sleep(2)
        for queue, numbers in expected.items():
            assert [body["n"] for body in bodies(await cluster.consume(queue))[1:]] == numbers

    run_script(tmp_path, script, nodes=1)
