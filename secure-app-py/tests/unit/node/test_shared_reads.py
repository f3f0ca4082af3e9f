"""Tests of sharing one slow read among several requests."""

import asyncio

import pytest

from secure_store.node.shared_reads import SharedReads


async def test_repeated_requests_share_a_read_that_outlives_its_first_client() -> None:
    reads, started, may_finish = SharedReads(), asyncio.Event(), asyncio.Event()
    loads = 0

    async def load() -> bytes:
        nonlocal loads
        loads += 1
        started.set()
        await may_finish.wait()
        return b"value %d" % loads

    first, second = (asyncio.create_task(reads.read(b"a", load)) for _ in range(2))
    await started.wait()
    first.cancel()
    may_finish.set()
    assert (await second, await reads.read(b"a", load)) == (b"value 1", b"value 1")
    assert await reads.read(b"b", load) == b"value 2"
    assert await reads.read(b"a", load) == b"value 3", "only the latest result is kept"


async def test_failed_read_is_not_cached() -> None:
    async def fail() -> bytes:
        raise LookupError

    async def load() -> bytes:
        return b"value"

    reads = SharedReads()
    with pytest.raises(LookupError):
        await reads.read(b"a", fail)
    assert await reads.read(b"a", load) == b"value"
