"""Whatever a client's write accepts, its read returns with the same value and type.

Each test writes seeded random values to real nodes. A write may raise, but only for a value that
contains something other than JSON's own types, and it must then have changed nothing.
"""

import asyncio
import datetime
import enum
import inspect
import math
import random
from collections import Counter, OrderedDict, defaultdict, namedtuple
from contextlib import AsyncExitStack
from decimal import Decimal
from uuid import UUID, uuid4

import pytest

import message_queue
import secure_store

pytestmark = [pytest.mark.full, pytest.mark.cluster]


class Color(enum.StrEnum):
    RED = "red"


class Level(enum.IntEnum):
    LOW = 1


class Markup(str):
    __slots__ = ()


class Ratio(float): ...


ABSENT = object()
TEXTS = ["", "a", "1", "null", " é😀\u2028 ", 'k9\\tz "q"', "\x00\x7f\r\n", "\ufeff"]
PLAIN = [
    *TEXTS,
    *(None, True, False, 0, 1, -(2**63) - 1, 2**64, 10**30),
    *(0.0, -0.0, 1.0, 0.1, 1e22, 1e308, 5e-324),
]
UNUSUAL = [
    *(Decimal("19.90"), Decimal("1.5"), Decimal(5), Decimal("1E+400"), math.nan, math.inf),
    *(Color.RED, Level.LOW, Markup("<b>"), Ratio(0.5), "\ud800", b"\xff", bytearray(b"a")),
    *(datetime.date(2026, 1, 2), UUID(int=5), {1}, {1: "a"}, {Color.RED: 1}, Counter("a")),
    *((1, 2), namedtuple("Point", "x")(1), OrderedDict(a=1), defaultdict(list), frozendict(a=1)),
]


def draw(rng, leaves, depth):
    size = rng.randrange(3)
    match rng.randrange(3) if depth else 0:
        case 0:
            return rng.choice(leaves)
        case 1:
            return [draw(rng, leaves, depth - 1) for _ in range(size)]
        case _:
            return {key: draw(rng, leaves, depth - 1) for key in rng.sample(TEXTS, size)}


def describe(value):
    """Return the types, the values and the order of everything in `value`."""
    if isinstance(value, dict):
        return type(value), [(describe(key), describe(item)) for key, item in value.items()]
    if isinstance(value, list):
        return type(value), [describe(item) for item in value]
    return type(value), repr(value)


async def call(method, *args, **kwargs):
    """Call a method of an asyncio client or of a blocking client."""
    result = method(*args, **kwargs)
    return await result if inspect.isawaitable(result) else result


async def read_cache(cache, name):
    return await call(cache.get, name, ABSENT)


async def read_store(store, name, *, exact=False):
    try:
        return (await call(store.get, name, exact=exact)).value
    except secure_store.NotFound:
        return ABSENT


async def read_queue(queue, name, field="body"):
    """Return a field of the message that precedes a marker, or `ABSENT` if there is none."""
    await call(queue.produce, name, "marker", headers={"marker": True})
    messages, value = queue.consume(name), ABSENT
    is_async = hasattr(messages, "__anext__")
    while True:
        message = await anext(messages) if is_async else next(messages)
        await call(message.ack)
        if "marker" in message.headers:
            await call(messages.aclose if is_async else messages.close)
            return value
        value = getattr(message, field)


async def read_header(queue, name):
    headers = await read_queue(queue, name, "headers")
    return headers if headers is ABSENT else headers["h"]


# By name: the service, a write, the matching read, and the values that the write must accept.
EXACT = [Decimal(str(value)) if type(value) is float else value for value in PLAIN]
OPERATIONS = {
    "cache.set": ("cache", lambda c, name, value: c.set(name, value), read_cache, PLAIN),
    "cache.add": ("cache", lambda c, name, value: c.add(name, value), read_cache, PLAIN),
    "cache.cas": ("cache", lambda c, name, value: c.cas(name, 0, value), read_cache, PLAIN),
    "cache.set_many": (
        "cache",
        lambda c, name, value: c.set_many({name: value}),
        read_cache,
        PLAIN,
    ),
    "queue.produce": ("queue", lambda q, name, value: q.produce(name, value), read_queue, PLAIN),
    "queue.produce_many": (
        "queue",
        lambda q, name, value: q.produce_many(name, [value]),
        read_queue,
        PLAIN,
    ),
    "queue.headers": (
        "queue",
        lambda q, name, value: q.produce(name, 1, headers={"h": value}),
        read_header,
        PLAIN,
    ),
    "store.set": ("secure", lambda s, name, value: s.set(name, value), read_store, PLAIN),
    "store.txn": (
        "secure",
        lambda s, name, value: s.txn([{"op": "set", "key": name, "value": value}]),
        read_store,
        PLAIN,
    ),
    "store.set exact": (
        "secure",
        lambda s, name, value: s.set(name, value, exact=True),
        lambda s, name: read_store(s, name, exact=True),
        EXACT,
    ),
}


async def connect(stack, cluster, is_blocking):
    if is_blocking:
        return stack.enter_context(await asyncio.to_thread(cluster.client))
    return await stack.enter_async_context(cluster.client())


@pytest.mark.parametrize("is_blocking", [False, True], ids=["asyncio", "blocking"])
@pytest.mark.parametrize("operation", OPERATIONS)
async def test_read_returns_what_the_write_accepted(operation, is_blocking, clusters):
    service, write, read, supported = OPERATIONS[operation]
    rng = random.Random(f"{operation} {is_blocking}")
    depth = 0 if operation == "queue.headers" else 2  # A header is never a container.
    required = [draw(rng, supported, depth) for _ in range(25)]
    optional = [draw(rng, [leaf], depth) for leaf in UNUSUAL]
    async with AsyncExitStack() as stack:
        client = await connect(stack, clusters[service], is_blocking)
        queue_name = uuid4().hex
        for number, value in enumerate(required + optional):
            name = queue_name if service == "queue" else uuid4().hex
            expected = value
            try:
                await call(write, client, name, value)
            except TypeError, ValueError, message_queue.Refused, secure_store.Refused:
                if number < len(required):
                    raise
                expected = ABSENT
            assert describe(await read(client, name)) == describe(expected)


@pytest.mark.parametrize("is_blocking", [False, True], ids=["asyncio", "blocking"])
async def test_leader_returns_the_value_that_the_lock_accepted(is_blocking, clusters):
    async with AsyncExitStack() as stack:
        client = await connect(stack, clusters["lock"], is_blocking)
        for value in TEXTS[1:]:
            lock = client.lock("election", value=value)
            await call(lock.acquire)
            assert describe((await call(client.leader, "election")).value) == describe(value)
            await call(lock.release)
        for value in UNUSUAL:
            with pytest.raises(ValueError, match="value"):
                client.lock("election", value=value)
