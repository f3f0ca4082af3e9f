"""An ordinary program for each service, which uses its clients and commands and checks the results.

Usage: `python released_programs.py SERVICE NAME`, with the service's package on PYTHONPATH and the
variables that its command reads. The program uses only what the last release documents, and starts
the names of its locks, queues and keys with NAME.
"""

import asyncio
import json
import os
import subprocess
import sys
from contextlib import aclosing, contextmanager
from importlib import import_module
from pathlib import Path

SERVICE, NAME = sys.argv[1:]
PACKAGE = {
    "lock": "lock_manager",
    "queue": "message_queue",
    "cache": "mesi_cache",
    "secure": "secure_store",
}[SERVICE]
URLS = os.environ[f"{PACKAGE.upper()}_URL"].split(",")
SOURCE_DIR = Path(os.environ["PYTHONPATH"])
VALUE = {"city": "订单", "items": [1, 2.5, None]}


def run_command(*arguments, program=("-m", PACKAGE)):
    """Run the service's command, which must succeed, and return its output."""
    return subprocess.check_output([sys.executable, *program, *arguments], encoding="utf-8").strip()


@contextmanager
def raises(error_class):
    """Check that the block raises an exception. Importing pytest would slow down the program."""
    try:
        yield
    except error_class:
        return
    raise AssertionError(f"{error_class.__name__} was not raised")


async def use_lock_client():
    from lock_manager.client import LockClient, LockHeld

    async with LockClient(URLS) as client, LockClient(URLS[::-1]) as other_client:

        async def wait_for_lock():
            async with other_client.lock(NAME, wait_ms=60_000) as held:
                return held.fencing_token

        async with client.lock(NAME, ttl_ms=60_000) as first:
            with raises(LockHeld):
                async with other_client.lock(NAME, wait_ms=0):
                    pass
            waiter = asyncio.create_task(wait_for_lock())
            async with client.locks(
                [f"{NAME}-a", {"lock_name": f"{NAME}-b", "lock_type": "shared"}]
            ):
                assert not waiter.done()
            assert not first.lost
        assert await waiter > first.fencing_token


def use_lock_blocking():
    from lock_manager.blocking import LockClient

    with LockClient(URLS) as client:
        with client.lock(NAME, ttl_ms=60_000) as first:
            assert NAME in run_command("locks", "--json")
        output = run_command("run", NAME, "--wait=0", "--", sys.executable, "-c", "print('ran')")
        assert output == "ran"
        with client.lock(NAME, wait_ms=0) as third:
            assert third.fencing_token > first.fencing_token + 1
        with client.campaign(NAME, "10.0.0.5:80"):
            assert next(iter(client.observe(NAME))).value == "10.0.0.5:80"


async def use_queue_client():
    from message_queue.client import QueueClient

    async with QueueClient(URLS) as client:
        await client.produce_many(NAME, [1, VALUE])
        await client.produce(NAME, "urgent", priority=5)
        deliveries = []
        async with aclosing(client.consume(NAME, prefetch=10)) as messages:
            async for message in messages:
                deliveries.append((message.body, message.attempt))
                if deliveries[-1] == (VALUE, 1):
                    await message.nack()
                else:
                    await message.extend(visibility_ms=60_000)
                    await message.ack()
                if len(deliveries) == 4:
                    break
        assert deliveries == [("urgent", 1), (1, 1), (VALUE, 1), (VALUE, 2)]


def use_queue_blocking():
    from message_queue.blocking import QueueClient

    with QueueClient(URLS) as client:
        client.produce(NAME, "from the client")
        assert run_command("receive", NAME, "--wait=10") == "from the client"
        run_command("send", NAME, "from the command")
        client.subscribe(NAME, NAME, filter={"kind": "refund"})
        for kind in ("order", "refund"):
            client.publish(NAME, kind, headers={"kind": kind})
        expected = ["from the command", "refund"]
        for body, message in zip(expected, client.consume(NAME), strict=False):
            with message:
                assert message.body == body


async def use_cache_client():
    from mesi_cache import CacheClient, VersionMismatch

    async with CacheClient(URLS) as cache:
        await cache.set(NAME, VALUE, ttl=3600)
        entry = await cache.entry(NAME)
        assert entry.value == VALUE
        assert 0 < await cache.ttl(NAME) <= 3600
        await cache.cas(NAME, entry.version, "swapped")
        with raises(VersionMismatch):
            await cache.cas(NAME, entry.version, "too late")
        assert [await cache.incr(f"{NAME}-n", idempotency_key=NAME) for _ in range(2)] == [1, 1]
        await cache.set_many({f"{NAME}-a": 1})
        assert await cache.delete(f"{NAME}-n")
        keys = [NAME, f"{NAME}-a", f"{NAME}-n"]
        assert await cache.get_many(keys) == {NAME: "swapped", f"{NAME}-a": 1}


def use_cache_blocking():
    from mesi_cache.blocking import CacheClient

    with CacheClient(URLS, capacity=100) as cache:  # With a near cache.
        cache.set(NAME, VALUE)
        assert json.loads(run_command("get", NAME)) == cache.get(NAME) == VALUE
        run_command("set", NAME, "from the command", "--ttl=3600")
        assert cache.get(NAME) == "from the command"
        assert not cache.add(NAME, "ignored")
        assert cache.touch(NAME, ttl=60)


async def use_store_client():
    from secure_store.client import Conflict, Forbidden, NotFound, SecureClient, Trust

    trust, key = Trust(cert=[os.environ["SECURE_STORE_CERT"]]), f"{NAME}/a"
    async with SecureClient(URLS, os.environ["SECURE_STORE_TOKEN"], trust=trust) as store:
        written = await store.set(key, VALUE, expected_version=0)
        with raises(Conflict):
            await store.set(key, "too late", expected_version=0)
        check = {"op": "check", "key": key, "expected_version": written.version}
        await store.txn([check, {"op": "set", "key": f"{NAME}/b", "value": 2}])
        assert [name async for name in store.list(f"{NAME}/")] == [key, f"{NAME}/b"]
        await store.delete(f"{NAME}/b")
        with raises(NotFound):
            await store.get(f"{NAME}/b")
        await store.put_policy(NAME, [{"pattern": f"{NAME}/*", "verbs": ["read"]}])
        token = await store.create_token([NAME], ttl_ms=3_600_000, name=NAME)
        async with SecureClient(URLS, token.token, trust=trust) as reader:
            assert (await reader.get(key)).value == VALUE
            with raises(Forbidden):
                await reader.set(key, "forbidden")
        arguments = [
            "token",
            "list",
            f"--url={URLS[0]}",
            f"--cert={os.environ['SECURE_STORE_CERT']}",
        ]
        output = await asyncio.to_thread(run_command, *arguments, program=[SOURCE_DIR / "main.py"])
        assert token.accessor in output
        await store.revoke_token(token.accessor)


def use_store_blocking():
    from secure_store.blocking import SecureClient, Trust

    trust = Trust(cert=[os.environ["SECURE_STORE_CERT"]])
    with SecureClient(URLS, os.environ["SECURE_STORE_TOKEN"], trust=trust) as store:
        store.set(NAME, "from the client")
        assert run_command("get", NAME) == "from the client"
        run_command("set", NAME, "from the command")
        entry = store.get(NAME)
        assert (entry.value, entry.version) == ("from the command", 2)


PROGRAMS = {
    "lock": (use_lock_client, use_lock_blocking),
    "queue": (use_queue_client, use_queue_blocking),
    "cache": (use_cache_client, use_cache_blocking),
    "secure": (use_store_client, use_store_blocking),
}

if __name__ == "__main__":
    assert Path(import_module(PACKAGE).__file__).is_relative_to(SOURCE_DIR)
    use_client, use_blocking_client = PROGRAMS[SERVICE]
    asyncio.run(use_client())
    use_blocking_client()
    run_command("status")
