"""Tests for the contents of the data sets, and for their detection of lost data."""

import asyncio
import json
from collections import Counter
from types import SimpleNamespace

import pytest

from testkit.preload import BACKLOG_QUEUES, WRITERS, CacheKeys, HeldLocks, QueuedMessages


class FakeCache:
    def __init__(self) -> None:
        self.values: dict[str, str] = {}

    async def set(self, key, value):
        self.values[key] = value

    async def set_many(self, values):
        self.values |= values

    async def get_many(self, keys):
        return {key: self.values[key] for key in keys if key in self.values}


class FakeQueue:
    """A client whose `rows` are the records of a backup."""

    def __init__(self) -> None:
        self.rows: list[dict[str, object]] = []
        self.producing: set[str] = set()
        self.unacknowledged: set[tuple[str, int]] = set()
        self.single_writes = 0

    async def produce_many(self, queue, bodies, *, group_id, delay_ms, ttl_ms):
        options = {"group_id": group_id, "deliver_ms": delay_ms, "expires_ms": ttl_ms}
        row = {"type": "message", "queue": queue} | {k: v for k, v in options.items() if v}
        self.rows += [row | {"body": json.dumps(body)} for body in bodies]

    async def produce(self, queue, body):
        assert queue not in self.producing, "the real client would merge these calls"
        self.producing.add(queue)
        await asyncio.sleep(0)
        self.producing.remove(queue)
        self.unacknowledged.add((queue, body))
        self.single_writes += 1

    async def consume(self, queue, prefetch):
        for message in [message for message in self.unacknowledged if message[0] == queue]:

            async def ack(message=message):
                self.unacknowledged.remove(message)

            yield SimpleNamespace(body=message[1], ack=ack)


def command_that_prints(rows):
    async def run(command):
        return "\n".join([*map(json.dumps, rows), "a message on standard error"])

    return run


async def test_tenth_of_the_messages_each_have_a_group_a_delay_or_a_ttl():
    client = FakeQueue()
    await QueuedMessages(0.1).store(client)
    counts = Counter(field for row in client.rows for field in row)
    assert len(client.rows) == 30_000
    assert counts["group_id"] == counts["deliver_ms"] == counts["expires_ms"] == 3_000
    assert {row["queue"] for row in client.rows} == set(BACKLOG_QUEUES)


async def test_single_messages_are_produced_one_at_a_time_and_all_consumed():
    client, data = FakeQueue(), QueuedMessages(0.01)
    await data.write_singly(client)
    assert client.single_writes >= data.single_writes > WRITERS
    assert not client.unacknowledged


@pytest.mark.parametrize(
    "damage",
    [
        lambda rows: rows.pop(),
        lambda rows: rows.append(rows[0]),
        lambda rows: rows[0].pop("group_id"),
        lambda rows: rows[0].update(body='"wrong"'),
    ],
    ids=["lost", "duplicated", "without its group", "wrong"],
)
async def test_damaged_backlog_fails(damage):
    client, data = FakeQueue(), QueuedMessages(0.001)
    await data.store(client)
    await data.verify(client, command_that_prints(client.rows))
    damage(client.rows)
    with pytest.raises(AssertionError, match="1 queued messages"):
        await data.verify(client, command_that_prints(client.rows))


async def test_value_that_has_missed_a_single_write_fails():
    client, data = FakeCache(), CacheKeys(0.001)
    await data.store(client)
    old_value = client.values["preload-0"]
    await data.write_singly(client)
    await data.verify(client, command_that_prints([]))
    client.values["preload-0"] = old_value
    with pytest.raises(ExceptionGroup) as errors:
        await data.verify(client, command_that_prints([]))
    assert errors.group_contains(AssertionError, match="preload-0")


async def test_lock_with_another_fencing_token_fails():
    rows: list[dict[str, object]] = []

    def locks(names, **_):
        async def acquire_handle():
            rows.extend({"lock_name": name, "holders": [{"fencing_token": 7}]} for name in names)
            return SimpleNamespace(names=names, fencing_token=7, lost=False)

        return SimpleNamespace(acquire_handle=acquire_handle)

    client, data = SimpleNamespace(locks=locks), HeldLocks(0.01)
    await data.store(client)
    await data.verify(client, command_that_prints(rows))
    rows[0]["holders"] = [{"fencing_token": 8}]
    with pytest.raises(AssertionError, match="preload-0"):
        await data.verify(client, command_that_prints(rows))
