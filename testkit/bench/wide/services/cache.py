"""The cache's rows."""

from importlib.util import find_spec
from itertools import batched
from typing import Any, Final

from testkit.bench.wide.case import Case
from testkit.bench.wide.services import common
from testkit.bench.wide.table import (
    BATCH,
    LINEAR,
    UNREAD_VALUE,
    VALUE,
    Row,
    Service,
    linear,
)
from testkit.cluster.client_calls import resolve

HOUR_S: Final = 3600
RECORDS: Final = linear(300)


def writer(x: Case) -> Any:
    """Return a client whose values the measured one can read. Django has its own format."""
    return x.client if x.interface == "django" else x.admin


def store(x: Case) -> Any:
    return writer(x).set(x.name, x.value)


def store_all(x: Case, keys: list[str]) -> Any:
    return writer(x).set_many(dict.fromkeys(keys, x.value))


async def store_once(x: Case) -> None:
    """Store the case's value and its `count` further values, for all interfaces."""
    values = dict.fromkeys([x.name, *x.names], x.value)
    await x.admin.set_many(values)
    if find_spec("django"):
        (await x.session.get_client("django")).set_many(values, HOUR_S)


async def send_batch(x: Case, route: str, **fields: Any) -> Any:
    """Send a batch, whose status is 200 even if some of its keys have failed."""
    results = (await x.http(route, **fields))["results"]
    failures = [result for result in results if "error" in result]
    assert not failures, failures[0]
    return results


def memoize(x: Case, result: object) -> Any:
    """Return a memoized function of the kind that the measured client takes."""

    async def compute(_: object) -> object:
        return result

    function = compute if x.interface == "asyncio" else lambda _: result
    return x.client.memoize(function, prefix=f"{x.name}-{x.interface}")


async def memoize_and_call(x: Case, result: object, argument: object = 0) -> Any:
    function = memoize(x, result)
    await resolve(function(argument))
    return function


async def add_entries(x: Case) -> None:
    """Add small values, half of which expire."""
    for number, keys in enumerate(batched(x.names, 200, strict=False)):
        await x.admin.set_many(dict.fromkeys(keys, x.value), ttl=HOUR_S if number % 2 else None)


async def add_bulk(x: Case) -> None:
    for key in x.names:
        await x.admin.set(key, x.value)


async def clean(x: Case) -> None:
    await x.admin.delete_many([x.name, *x.names])
    await x.admin.clear(x.name)
    await x.admin.clear("django:")


ROWS: Final = (
    Row(
        "get",
        size=VALUE,
        setup=store_once,
        finds=True,
        client_and_django=lambda x: x.client.get(x.name),
        near=lambda x: x.client.get(x.name),
        http=lambda x: x.http("GET /read", key=x.name),
        command=lambda x: x.run("get", x.name),
    ),
    Row("get-absent", client_and_django=lambda x: x.client.get(x.new_name)),
    Row("entry", size=VALUE, setup=store_once, finds=True, client=lambda x: x.client.entry(x.name)),
    Row(
        "ttl", size=UNREAD_VALUE, setup=store_once, client_and_django=lambda x: x.client.ttl(x.name)
    ),
    Row(
        "has-key",
        size=UNREAD_VALUE,
        setup=store_once,
        finds=True,
        django=lambda x: x.client.has_key(x.name),
    ),
    Row(
        "get-many",
        size=VALUE,
        count=BATCH,
        setup=store_once,
        finds=True,
        client_and_django=lambda x: x.client.get_many(x.names),
        near=lambda x: x.client.get_many(x.names),
        http=lambda x: send_batch(x, "POST /mread", keys=x.names),
    ),
    Row(
        "get-many-absent",
        count=BATCH,
        prepare=lambda x: [x.create_name() for _ in x.names],  # The node caches a key's absence.
        client_and_django=lambda x: x.client.get_many(x.prepared),
        http=lambda x: x.http("POST /mread", keys=x.prepared),
    ),
    Row(
        "set",
        size=VALUE,
        client_and_django=lambda x: x.client.set(x.name, x.value),
        near=lambda x: x.client.set(x.name, x.value),
        http=lambda x: x.http("POST /write", key=x.name, value=x.value),
        command=lambda x: x.run("set", x.name, stdin=x.value),
    ),
    Row(
        "set-records",
        count=RECORDS,
        client_and_django=lambda x: x.client.set(x.name, x.records),
        http=lambda x: x.http("POST /write", key=x.name, value=x.records),
    ),
    Row(
        "set-many",
        size=VALUE,
        count=BATCH,
        client_and_django=lambda x: x.client.set_many(dict.fromkeys(x.names, x.value)),
        http=lambda x: send_batch(
            x, "POST /mwrite", items=[{"key": key, "value": x.value} for key in x.names]
        ),
    ),
    Row(
        "add",
        size=VALUE,
        prepare=lambda x: writer(x).delete(x.name),
        client_and_django=lambda x: x.client.add(x.name, x.value),
        http=lambda x: x.http("POST /add", key=x.name, value=x.value),
        command=lambda x: x.run("add", x.name, stdin=x.value),
    ),
    Row(
        "get-or-set",
        size=VALUE,
        prepare=lambda x: x.client.delete(x.name),
        django=lambda x: x.client.get_or_set(x.name, x.value),
    ),
    Row(
        "cas",
        size=VALUE,
        prepare=store,
        client=lambda x: x.client.cas(x.name, x.prepared, x.value),
        http=lambda x: x.http("POST /cas", key=x.name, expected_version=x.prepared, value=x.value),
    ),
    Row(
        "touch",
        size=UNREAD_VALUE,
        setup=store_once,
        client_and_django=lambda x: x.client.touch(x.name, HOUR_S),
        http=lambda x: x.http("POST /touch", key=x.name, ttl_ms=HOUR_S * 1000),
        command=lambda x: x.run("touch", x.name, "--ttl", HOUR_S),
    ),
    Row(
        "incr",
        prepare=lambda x: writer(x).set(x.name, 1),
        client_and_django=lambda x: x.client.incr(x.name),
        http=lambda x: x.http("POST /incr", key=x.name),
    ),
    Row("incr-version", size=VALUE, prepare=store, django=lambda x: x.client.incr_version(x.name)),
    Row(
        "delete",
        size=VALUE,  # The database frees each page of the value.
        prepare=store,
        client_and_django=lambda x: x.client.delete(x.name),
        http=lambda x: x.http("POST /delete", key=x.name),
    ),
    Row(
        "delete-many",
        count=BATCH,
        prepare=lambda x: store_all(x, x.names),
        client_and_django=lambda x: x.client.delete_many(x.names),
        http=lambda x: send_batch(x, "POST /mdelete", keys=x.names),
        command=lambda x: x.run("delete", *x.names),
    ),
    Row(
        "clear",
        count=BATCH,
        prepare=lambda x: store_all(x, x.children),
        finds=True,
        client=lambda x: x.client.clear(f"{x.name}/"),
        django=lambda x: x.client.delete_prefix(f"{x.name}/"),
        http=lambda x: x.http("POST /clear", prefix=f"{x.name}/"),
        command=lambda x: x.run("clear", f"{x.name}/"),
    ),
    Row(
        "delete-pattern",
        count=BATCH,
        prepare=lambda x: store_all(x, x.children),
        finds=True,
        django=lambda x: x.client.delete_pattern(f"{x.name}/*"),
    ),
    Row(
        "clear-namespace",
        count=BATCH,
        prepare=lambda x: store_all(x, x.names),
        django=lambda x: x.client.clear(),
    ),
    Row("put-bytes", size=VALUE, http=lambda x: x.http("PUT /bytes", x.value.encode(), key=x.name)),
    Row(
        "get-bytes",
        size=VALUE,
        setup=lambda x: x.http("PUT /bytes", x.value.encode(), key=x.name),
        http=lambda x: x.http("GET /bytes", key=x.name),
    ),
    Row(
        "memoize-miss",
        size=VALUE,
        count=RECORDS,
        prepare=lambda x: memoize(x, [x.value, x.records]),
        client=lambda x: x.prepared(x.new_name),
    ),
    Row(
        "memoize-hit",
        size=VALUE,
        count=RECORDS,
        prepare=lambda x: memoize_and_call(x, [x.value, x.records]),
        client=lambda x: x.prepared(0),
    ),
    Row(
        "memoize-argument",
        size=VALUE,
        count=RECORDS,
        prepare=lambda x: memoize_and_call(x, 0, [x.value, x.records]),
        client=lambda x: x.prepared([x.value, x.records]),
    ),
    Row(
        "invalidate",
        prepare=lambda x: memoize_and_call(x, x.value),
        finds=True,
        client=lambda x: x.prepared.invalidate(0),
    ),
    Row(
        "invalidate-all",
        prepare=lambda x: memoize_and_call(x, x.value),
        client=lambda x: x.prepared.invalidate_all(),
    ),
    Row("lines", bulk=LINEAR, http=lambda x: x.http("GET /lines", most=100)),
    Row("directory", setup=store_once, http=lambda x: x.http("GET /directory", key=x.name)),
    Row("copies", http=lambda x: x.http("GET /copies")),
    Row("members", http=lambda x: x.http("GET /members")),
    *common.ROWS,
)
SERVICE: Final = Service(
    "cache", "cache", ROWS, add_entries, add_bulk, clean, entries=2000, bulk_values=100
)
