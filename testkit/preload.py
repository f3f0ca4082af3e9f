"""The data with which the fault table and the rehearsal fill a cluster.

Some work grows with the stored data or with the writes that a node has missed. An empty cluster
hides that work, so each service has a data set of a realistic size.

* The lock manager has 30,000 held locks, whose leases the client renews. Its single writes acquire
  and release other locks.
* The queue has 300,000 messages in 8 queues. Its single writes send one message at a time to each
  of 64 other queues, and all of those messages are then consumed.
* The cache has 300,000 keys, and the store has 100,000 secrets. Their single writes replace
  preloaded values.

The single writes are those that a stopped node misses.
"""

import argparse
import asyncio
import json
import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing
from functools import partial
from random import Random
from typing import Any, ClassVar, Final

type RunCommand = Callable[[str], Awaitable[str]]
"""Runs a subcommand of the service against the cluster, and returns its output."""

SINGLE_WRITES: Final = 50_000
WRITERS: Final = 64  # The callers that send single writes concurrently.
BATCH_WRITERS: Final = 4
KEEPALIVE_BATCHES: Final = 7  # About as many locks as the client renews in one request.
VALUE_CHARS: Final = 100
DISK_BYTES: Final = 512 << 20  # The space that one node needs at full size, in any service.
BACKLOG_QUEUES: Final = tuple(f"preload-{number}" for number in range(8))
DAY_MS: Final = 86_400_000


def parse_scale(text: str) -> float:
    """Return the value of the option `--preload`."""
    if not 0 < (scale := float(text)) < math.inf:
        raise argparse.ArgumentTypeError(f"the scale must be a positive number, not {text}")
    return scale


def add_preload_option(parser: argparse.ArgumentParser) -> None:
    """Add the option `--preload`, whose value is 0 if it is absent."""
    sizes = ", ".join(f"{item.full_size:,} {item.unit}" for item in DATA_SETS.values())
    parser.add_argument(
        "--preload",
        nargs="?",
        type=parse_scale,
        const=1.0,
        default=0.0,
        metavar="SCALE",
        help=f"first store {sizes}, each multiplied by SCALE (default: 1)",
    )


async def _for_each[T](
    items: Iterable[T], function: Callable[[T], Awaitable[object]], concurrency: int
) -> None:
    """Call a function for each item, with a limited number of calls in flight."""
    remaining = iter(items)

    async def work() -> None:
        for item in remaining:
            await function(item)

    async with asyncio.TaskGroup() as group:
        for _ in range(concurrency):
            group.create_task(work())


def _key(number: int) -> str:
    return f"preload-{number}"


def _value(number: int, version: int = 1) -> str:
    return f"value {number}, version {version} ".ljust(VALUE_CHARS, ".")


def _json_lines(output: str) -> Iterator[Any]:
    """Yield the JSON objects in a command's output, which can also contain its messages."""
    return (json.loads(line) for line in output.splitlines() if line.startswith("{"))


def _require_same(unit: str, expected: Iterable[object], actual: Iterable[object]) -> None:
    """Require that both collections have the same items, equally often."""
    counts = Counter(expected)
    counts.subtract(actual)
    missing, unexpected = list(+counts), list(-counts)
    assert not missing, f"{len(missing)} {unit} are missing or wrong, such as {missing[0]}"
    assert not unexpected, f"{len(unexpected)} {unit} are unexpected, such as {unexpected[0]}"


class DataSet(ABC):
    """The preloaded data of one service. Its methods take an open asyncio client of the service.

    Args:
        scale: The factor for `full_size` and `SINGLE_WRITES`.

    Attributes:
        size: The number of items.
        single_writes: The least number of writes that `write_singly` sends.
    """

    unit: ClassVar[str]
    full_size: ClassVar[int]
    batch_size: ClassVar[int]

    def __init__(self, scale: float) -> None:
        self._rng = Random(0)
        self.size = math.ceil(self.full_size * scale)
        self.single_writes = math.ceil(SINGLE_WRITES * scale)

    def __str__(self) -> str:
        return f"{self.size:,} {self.unit}"

    async def store(self, client: Any) -> None:
        """Store all items in batches. Locks stay held only until this client closes."""
        await _for_each(self._batches(), partial(self._store_batch, client), BATCH_WRITERS)

    def _batches(self) -> list[range]:
        starts = range(0, self.size, self.batch_size)
        return [range(start, min(start + self.batch_size, self.size)) for start in starts]

    @abstractmethod
    async def _store_batch(self, client: Any, numbers: range) -> None:
        """Store some items with one call."""

    @abstractmethod
    async def write_singly(self, client: Any) -> None:
        """Send the writes that a stopped node misses. Each is a request of its own."""

    @abstractmethod
    async def touch(self, client: Any) -> None:
        """Make a call that depends on some of the items."""

    @abstractmethod
    async def verify(self, client: Any, run: RunCommand) -> None:
        """Raise `AssertionError` unless every item is intact. This changes no data."""


class HeldLocks(DataSet):
    """Locks whose leases the client keeps renewing.

    Attributes:
        lease_ms: The duration of the leases, which is the client's default unless it is changed.
    """

    unit = "held locks"
    full_size = 30_000
    batch_size = 64

    def __init__(self, scale: float) -> None:
        super().__init__(scale)
        self.lease_ms = 10_000
        self._handles: list[Any] = []

    async def _store_batch(self, client: Any, numbers: range) -> None:
        # With an owner of its own, a batch does not list the earlier ones for deadlock detection.
        lock = client.locks(list(map(_key, numbers)), ttl_ms=self.lease_ms, owner=numbers)
        self._handles.append(await lock.acquire_handle())

    async def write_singly(self, client: Any) -> None:
        """Acquire and release other locks. Each cycle is two writes."""

        async def cycle(number: int) -> None:
            async with client.lock(f"single-{number}"):
                pass

        await _for_each(range(math.ceil(self.single_writes / 2)), cycle, WRITERS)

    async def build_keepalive(self, client: Any) -> dict[str, object]:
        """Return the body of a `POST /keepalive` that renews the first batches of locks."""
        [holder] = await client.holders(_key(0))
        handles = self._handles[:KEEPALIVE_BATCHES]
        tokens = {name: handle.fencing_token for handle in handles for name in handle.names}
        return {"client_id": holder.client_id, "fencing_tokens": tokens}

    async def touch(self, client: Any) -> None:
        """Read the holder of a random lock."""
        name = _key(self._rng.randrange(self.size))
        assert await client.holders(name), f"{name} has no holder"

    async def verify(self, client: Any, run: RunCommand) -> None:
        """Require that each lock has its original fencing token, and that no lease was lost."""
        lost = [handle.names[0] for handle in self._handles if handle.lost]
        assert not lost, f"the client has lost the leases of {len(lost)} batches, such as {lost[0]}"
        expected = ((name, item.fencing_token) for item in self._handles for name in item.names)
        actual = (
            (row["lock_name"], holder["fencing_token"])
            for row in _json_lines(await run("locks --json"))
            for holder in row["holders"]
            if row["lock_name"].startswith("preload-")
        )
        await asyncio.to_thread(_require_same, self.unit, expected, actual)


class QueuedMessages(DataSet):
    """A backlog in several queues. A tenth of the messages each have a group, a delay or a TTL."""

    unit = "queued messages"
    full_size = 300_000
    batch_size = 100

    def _describe(self, number: int) -> tuple[str, str | None, bool, bool]:
        """Return a message's queue and group, and whether it has a delay and a TTL."""
        batch = number // self.batch_size
        cycle, kind = divmod(batch, 10)
        queue = BACKLOG_QUEUES[cycle % len(BACKLOG_QUEUES)]
        return queue, f"group-{batch}" if kind == 0 else None, kind == 1, kind == 2

    async def _store_batch(self, client: Any, numbers: range) -> None:
        queue, group_id, has_delay, has_ttl = self._describe(numbers[0])
        await client.produce_many(
            queue,
            list(map(_value, numbers)),
            group_id=group_id,
            delay_ms=DAY_MS if has_delay else 0,
            ttl_ms=DAY_MS if has_ttl else None,
        )

    async def write_singly(self, client: Any) -> None:
        """Produce messages to other queues, and then consume them all.

        The client merges concurrent produces to one queue into a batch, so each queue has a single
        producer. Each acknowledged message then leaves a separate gap in its partition's log.
        """
        queues = [f"single-{number}" for number in range(WRITERS)]
        count = math.ceil(self.single_writes / len(queues))

        async def produce(queue: str) -> None:
            for number in range(count):
                await client.produce(queue, number)

        async def consume(queue: str) -> None:
            remaining = set(range(count))
            async with (
                aclosing(client.consume(queue, prefetch=100)) as messages,
                asyncio.TaskGroup() as acks,
            ):
                while remaining:
                    message = await anext(messages)
                    remaining.discard(message.body)
                    acks.create_task(message.ack())

        await _for_each(queues, produce, WRITERS)
        await _for_each(queues, consume, WRITERS)

    async def touch(self, client: Any) -> None:
        """Add a message to every backlog, because each has an owner that must be ready."""
        await asyncio.gather(*(client.produce(queue, None) for queue in BACKLOG_QUEUES))

    async def verify(self, client: Any, run: RunCommand) -> None:
        """Require that a backup has each message once, with its group, its delay and its TTL."""
        expected = ((_value(number), *self._describe(number)) for number in range(self.size))
        actual = (
            (
                json.loads(row["body"]),
                row["queue"],
                row.get("group_id"),
                "deliver_ms" in row,
                "expires_ms" in row,
            )
            for row in _json_lines(await run("backup -"))
            if row["type"] == "message" and row["queue"] in BACKLOG_QUEUES and row["body"] != "null"
        )
        await asyncio.to_thread(_require_same, self.unit, expected, actual)


class _Values(DataSet):
    """Keys and values. The single writes replace values, so a stale copy fails `verify`."""

    def __init__(self, scale: float) -> None:
        super().__init__(scale)
        self._version = 1  # Of the first `single_writes` values. All others stay at version 1.

    def _items(self, numbers: Sequence[int]) -> dict[str, str]:
        return {
            _key(number): _value(number, self._version if number < self.single_writes else 1)
            for number in numbers
        }

    @abstractmethod
    async def _read(self, client: Any, keys: Sequence[str]) -> dict[str, Any]:
        """Return the values of those keys that exist."""

    async def write_singly(self, client: Any) -> None:
        """Replace the first values."""
        self._version += 1
        items = self._items(range(self.single_writes)).items()
        await _for_each(items, lambda item: client.set(*item), WRITERS)

    async def touch(self, client: Any) -> None:
        """Read a few random keys."""
        keys = {_key(self._rng.randrange(self.size)) for _ in range(4)}
        _require_same(self.unit, keys, iter(await self._read(client, list(keys))))

    async def verify(self, client: Any, run: RunCommand) -> None:
        """Read every value."""

        async def verify_batch(numbers: range) -> None:
            expected = self._items(numbers)
            actual = await self._read(client, list(expected))
            _require_same(self.unit, expected.items(), actual.items())

        await _for_each(self._batches(), verify_batch, BATCH_WRITERS)


class CacheKeys(_Values):
    """Cached values without a TTL."""

    unit = "cache keys"
    full_size = 300_000
    batch_size = 200  # Larger batches are no faster, and can time out on a busy machine.

    async def _store_batch(self, client: Any, numbers: range) -> None:
        await client.set_many(self._items(numbers))

    async def _read(self, client: Any, keys: Sequence[str]) -> dict[str, Any]:
        return dict(await client.get_many(keys))


class Secrets(_Values):
    """Secrets in the secure store, which can write a batch but not read one."""

    unit = "secrets"
    full_size = 100_000
    batch_size = 500

    async def _store_batch(self, client: Any, numbers: range) -> None:
        items = self._items(numbers).items()
        await client.txn({"op": "set", "key": key, "value": value} for key, value in items)

    async def _read(self, client: Any, keys: Sequence[str]) -> dict[str, Any]:
        values = {}

        async def read(key: str) -> None:
            values[key] = (await client.get(key)).value

        await _for_each(keys, read, WRITERS // BATCH_WRITERS)
        return values


DATA_SETS: Final[dict[str, type[DataSet]]] = {
    "lock": HeldLocks,
    "queue": QueuedMessages,
    "cache": CacheKeys,
    "secure": Secrets,
}
