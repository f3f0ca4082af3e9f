"""The lock manager's rows."""

import asyncio
from itertools import batched
from typing import Any, Final

from testkit.bench.wide.case import Case, take
from testkit.bench.wide.services import common
from testkit.bench.wide.table import BATCH, LINEAR, Row, Service, constant, linear
from testkit.cluster import until
from testkit.cluster.client_calls import resolve

HOUR_S: Final = 3600
LOCKS_PER_CLIENT: Final = 10
LOCKS_PER_WAITER: Final = 100
MAX_LOCKS: Final = 64
HOLD_VALUE: Final = linear(100)  # A hold's value can have 1,024 bytes.


async def acquire(x: Case, client_id: str, names: list[str]) -> dict[str, int]:
    """Acquire any number of locks over HTTP, and return their fencing tokens."""
    fields = {"client_id": client_id, "ttl_ms": HOUR_S * 1000, "value": x.value}
    tokens: dict[str, int] = {}
    for batch in batched(names, MAX_LOCKS, strict=False):
        grant = await x.http("POST /acquire", locks=[{"lock_name": n} for n in batch], **fields)
        tokens |= {lock["lock_name"]: lock["fencing_token"] for lock in grant.get("locks", [grant])}
    return tokens


async def hold(x: Case) -> int:
    """Hold the case's lock, and return the fencing token."""
    return (await acquire(x, x.name, [x.name]))[x.name]


async def hold_all(x: Case) -> dict[str, int]:
    return await acquire(x, x.name, x.names)


async def share(x: Case, lock_type: str = "shared", **options: Any) -> None:
    """Give the case's lock `count` holders."""
    options |= {"lock_type": lock_type, "ttl_ms": HOUR_S * 1000}
    for name in x.names:
        fields = {"lock_name": x.name, "client_id": name}
        await x.http("POST /acquire", **fields, **options)
        x.cleanups.push_async_callback(x.http, "POST /release", **fields)


async def add_waiters(x: Case, names: list[str]) -> None:
    """Let one more caller wait for each of these held locks, until the case ends."""
    for name in names:
        connection = await x.cleanups.enter_async_context(x.session.cluster.client(0))
        body = {"lock_name": name, "client_id": x.create_name(), "wait_ms": HOUR_S * 1000}
        x.start(connection.post("/acquire", body, timeout_s=HOUR_S))

    async def is_queued() -> bool:
        waiters = (await x.http("GET /locks/{lock_name}", lock_name=names[-1]))["waiters"]
        return len(waiters) == names.count(names[-1])

    await until(is_queued)


async def hold_with_waiters(x: Case) -> None:
    await hold(x)
    await add_waiters(x, [x.name] * x.count)


async def hold_in_clients(x: Case) -> None:
    """Let both Python clients hold `count` other locks."""
    for interface in ("asyncio", "blocking"):
        client = await x.session.get_client(interface)
        for name in x.names:
            handle = await resolve(client.lock(interface + name, owner=name).acquire_handle())
            x.cleanups.push_async_callback(lambda handle: resolve(handle.release()), handle)


async def cycle(lock: Any) -> None:
    """Acquire and release a lock of either client."""
    assert await resolve(lock.acquire())
    await resolve(lock.release())


async def cycle_handle(lock: Any) -> None:
    handle = await resolve(lock.acquire_handle())
    await resolve(handle.release())


async def cycle_http(x: Case, **options: Any) -> None:
    await x.http("POST /acquire", lock_name=x.name, client_id=x.name, **options)
    await x.http("POST /release", lock_name=x.name, client_id=x.name)


async def add_entries(x: Case) -> None:
    """Add held locks of many clients, and some waiters."""
    await add_holds(x)
    await add_waiters(x, x.names[::LOCKS_PER_WAITER])


async def add_holds(x: Case) -> None:
    for names in batched(x.names, LOCKS_PER_CLIENT, strict=False):
        await acquire(x, names[0], list(names))


ROWS: Final = (
    Row(
        "lock",
        client=lambda x: cycle(x.client.lock(x.name)),
        http=cycle_http,
        command=lambda x: x.run("run", x.name, "true"),
    ),
    Row("locks", count=linear(6), client=lambda x: cycle_handle(x.client.locks(x.names))),
    Row(
        "lock-beside-own-locks",
        count=constant(100),
        setup=hold_in_clients,
        client=lambda x: cycle(x.client.lock(x.name)),
    ),
    Row(
        "shared-lock",
        count=constant(100),
        setup=share,
        client=lambda x: cycle(x.client.lock(x.name, lock_type="shared")),
        http=lambda x: cycle_http(x, lock_type="shared"),
    ),
    Row(
        "semaphore",
        count=constant(100),
        setup=lambda x: share(x, lock_type="semaphore", limit=x.count + 1),
        client=lambda x: cycle(x.client.lock(x.name, lock_type="semaphore", limit=x.count + 1)),
        http=lambda x: cycle_http(x, lock_type="semaphore", limit=x.count + 1),
    ),
    Row(
        "contended-lock",
        count=linear(30),
        asyncio=lambda x: asyncio.gather(*(cycle(x.client.lock(x.name)) for _ in x.names)),
    ),
    Row(
        "wait-behind-waiters",
        count=constant(50),
        setup=hold_with_waiters,
        client=lambda x: x.client.lock(x.name).acquire(timeout=0.002),
    ),
    Row(
        "campaign",
        size=HOLD_VALUE,
        client=lambda x: cycle(x.client.campaign(x.name, x.value)),
        command=lambda x: x.run("elect", x.name, x.value, "true"),
    ),
    Row(
        "leader",
        size=HOLD_VALUE,
        setup=hold,
        finds=True,
        client=lambda x: x.client.leader(x.name),
        command=lambda x: x.run("leader", x.name),
    ),
    Row(
        "observe",
        size=HOLD_VALUE,
        setup=hold,
        client=lambda x: take(x.client.observe(x.name), 1),
        http=lambda x: x.http("GET /watch", lock_name=x.name),
    ),
    Row(
        "holders",
        count=linear(50),
        setup=share,
        finds=True,
        client=lambda x: x.client.holders(x.name),
        http=lambda x: x.http("GET /locks/{lock_name}", lock_name=x.name),
    ),
    Row(
        "validate",
        setup=hold,
        http=lambda x: x.http("GET /validate", lock_name=x.name, fencing_token=x.shared),
    ),
    Row(
        "keepalive",
        count=BATCH,
        setup=hold_all,
        http=lambda x: x.http("POST /keepalive", client_id=x.name, fencing_tokens=x.shared),
    ),
    Row(
        "keepalive-one-of-many",
        count=constant(1000),
        setup=hold_all,
        http=lambda x: x.http(
            "POST /keepalive", client_id=x.name, fencing_tokens={x.names[0]: x.shared[x.names[0]]}
        ),
    ),
    Row(
        "release",
        count=constant(1000),
        setup=hold_all,
        prepare=hold,
        http=lambda x: x.http("POST /release", lock_name=x.name, client_id=x.name),
        command=lambda x: x.run("release", x.name, "--client_id", x.name),
    ),
    Row(
        "release-all",
        count=BATCH,
        prepare=hold_all,
        http=lambda x: x.http("POST /release_all", client_id=x.name),
    ),
    Row(
        "force-release",
        prepare=hold,
        http=lambda x: x.http("POST /admin/force_release", lock_name=x.name, reason="test"),
    ),
    Row(
        "withdraw", http=lambda x: x.http("POST /withdraw", client_id=x.name, request_id=x.new_name)
    ),
    Row(
        "list",
        entries=LINEAR,
        bulk=LINEAR,
        http=lambda x: x.http("GET /locks"),
        command=lambda x: x.run("locks"),
    ),
    Row("list-page", bulk=LINEAR, http=lambda x: x.http("GET /locks", most=100)),
    Row("wait-graph", entries=LINEAR, http=lambda x: x.http("GET /wait-graph")),
    Row("overview", entries=LINEAR, bulk=LINEAR, http=lambda x: x.http("GET /overview")),
    Row(
        "backup",
        entries=LINEAR,
        bulk=LINEAR,
        http=lambda x: x.http("GET /admin/backup"),
        command=lambda x: x.run("backup", x.new_name),
    ),
    Row(
        "raise-tokens",
        http=lambda x: x.http("POST /admin/raise_tokens", b"{}"),
        command=lambda x: x.run("raise-tokens"),
    ),
    Row("nodes", http=lambda x: x.http("GET /nodes")),
    *common.ROWS,
)
SERVICE: Final = Service(
    "lock",
    "lock",
    ROWS,
    add_entries,
    add_holds,
    clean=lambda x: x.http("POST /release_all", client_id=x.name),
    bulk_values=1000,
    bulk_bytes=HOLD_VALUE.usual,
)
