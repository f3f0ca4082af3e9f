"""Tests that a destructive action reports the same number of messages before and after it."""

import pytest

from message_queue.core.operations import (
    DeleteTopic,
    NewMessage,
    Publication,
    Publish,
    Purge,
    ShowQueue,
    ShowTopic,
    Subscribe,
    Subscription,
    Unsubscribe,
)
from queue_support.sim.scripted import run_script

pytestmark = [pytest.mark.sim, pytest.mark.full]


async def subscribe_remotely(cluster, prefix="news", **options):
    """Subscribe `capped` to a topic that another node leads, and return the topic's name."""
    names = (f"{prefix}{number}" for number in range(100))
    topic = next(name for name in names if cluster.roles(name)[0] != cluster.roles("capped")[0])
    await cluster.configure("capped", max_length=2)
    await cluster.call(Subscribe(topic, "capped", Subscription(**options)))
    return topic


async def publish(cluster, topic, kinds):
    messages = (NewMessage(b"1", b'{"kind":"%b"}' % kind.encode()) for kind in kinds)
    await cluster.call(Publish(topic, tuple(map(Publication, messages))))
    await cluster.sleep(0.1)


async def count(cluster):
    stats = await cluster.call(ShowQueue("capped", with_details=True))
    return [stats[name] for name in ("ready", "in_flight", "delayed", "pending")]


@pytest.mark.parametrize("delete", [False, True])
def test_purge_counts_the_pending_copies(tmp_path, delete):
    async def script(cluster):
        await publish(cluster, await subscribe_remotely(cluster), "a" * 7)
        assert await count(cluster) == [2, 0, 0, 5]
        assert (await cluster.call(Purge("capped", delete)))["messages"] == 7
        if not delete:  # The topic learns of the purge only with its next transfer.
            assert await count(cluster) == [0, 0, 0, 0]
        assert (await cluster.call(Purge("capped", delete)))["messages"] == 0

    run_script(tmp_path, script)


def test_purge_counts_every_state_and_every_topic(tmp_path):
    async def script(cluster):
        topics = [await subscribe_remotely(cluster, prefix) for prefix in ("news", "alerts")]
        await cluster.produce("capped", "later", delay_ms=600_000)
        for topic in topics:
            await publish(cluster, topic, "aaa")
        await cluster.consume("capped")
        assert await count(cluster) == [0, 1, 1, 5]
        assert (await cluster.call(Purge("capped")))["messages"] == 7

    run_script(tmp_path, script)


@pytest.mark.parametrize("run_length", [1, 300])
@pytest.mark.parametrize("action", ["purge", "unsubscribe", "delete topic"])
def test_copies_for_other_queues_do_not_count(tmp_path, action, run_length):
    async def script(cluster):
        topic = await subscribe_remotely(cluster, filter={"kind": ["a"]})
        await cluster.configure("other", max_length=1)
        await cluster.call(Subscribe(topic, "other"))
        for _ in range(7):
            await publish(cluster, topic, "a" * run_length + "b" * run_length)
        own, other = 7 * run_length - 2, 14 * run_length - 1
        subscriptions = (await cluster.call(ShowTopic(topic)))["subscriptions"]
        assert [item["pending"] for item in subscriptions] == [own, other]
        assert await count(cluster) == [2, 0, 0, own]
        operation, expected = {
            "purge": (Purge("capped"), own + 2),
            "unsubscribe": (Unsubscribe(topic, "capped"), own),
            "delete topic": (DeleteTopic(topic), own + other),
        }[action]
        assert (await cluster.call(operation))["messages"] == expected
        assert (await count(cluster))[-1] == 0

    run_script(tmp_path, script)


def test_count_is_unknown_while_the_topic_has_no_owner(tmp_path):
    async def script(cluster):
        topic = await subscribe_remotely(cluster)
        await publish(cluster, topic, "a" * 7)
        cluster.roles(topic)[0].kill()
        assert await count(cluster) == [2, 0, 0, None]
        await cluster.sleep(10)
        assert await count(cluster) == [2, 0, 0, 5]

    run_script(tmp_path, script)
