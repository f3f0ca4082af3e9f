"""Tests of `QueueClient` against real nodes, including lost leases and node failures."""

import asyncio
import signal
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

import pytest
import pytest_asyncio
from click.testing import CliRunner

from message_queue import blocking
from message_queue.cli import main
from message_queue.client import (
    InvalidArgument,
    LeaseLost,
    Message,
    MessageId,
    QueueClient,
    Refused,
    Unavailable,
    flushing,
)
from queue_support.nodes import MAIN, lease_ready_ids, queue_cluster
from testkit.cluster import Cluster, Reply, free_port, until

pytestmark = [pytest.mark.cluster, pytest.mark.asyncio(loop_scope="module"), pytest.mark.full]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with queue_cluster(tmp_path_factory.mktemp("client")) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def q(cluster: Cluster) -> AsyncIterator[QueueClient]:
    async with QueueClient(cluster.urls) as q:
        yield q


async def queue_stats(cluster: Cluster, queue: str) -> dict[str, Any]:
    async with cluster.client(0) as client:
        reply = await client.get(f"/queues/{queue}")
    assert isinstance(reply, Reply)
    return reply.json


async def first_message(q: QueueClient, queue: str, **options: Any) -> Message:
    async with aclosing(q.consume(queue, **options)) as messages:
        async for message in messages:
            return message
    raise AssertionError("the subscription ended")


async def test_message_is_acked_when_block_completes(cluster: Cluster, q: QueueClient) -> None:
    message_id = await q.produce("simple", {"n": 1}, headers={"trace": "abc"}, priority=3)
    message = await first_message(q, "simple")
    async with message:
        assert (message.id, message.body) == (message_id, {"n": 1})
        assert message.headers == {"trace": "abc"}
        assert (message.queue, message.attempt) == ("simple", 1)
    assert (await queue_stats(cluster, "simple"))["in_flight"] == 0
    assert await lease_ready_ids(cluster, "simple") == set()


async def test_message_is_nacked_when_block_raises(q: QueueClient) -> None:
    await q.produce("fails", "x")
    with pytest.raises(ZeroDivisionError):
        async with await first_message(q, "fails"):
            raise ZeroDivisionError
    async with await first_message(q, "fails") as redelivered:
        assert redelivered.attempt == 2


async def test_prefetch_limits_leases_and_unused_messages_are_released(
    cluster: Cluster, q: QueueClient
) -> None:
    await q.produce_many("prefetch", range(30))
    async with aclosing(q.consume("prefetch", prefetch=4)) as messages:
        async for message in messages:
            assert (await queue_stats(cluster, "prefetch"))["in_flight"] <= 4
            await message.ack()
            if message.body == 9:
                break

    async def all_released() -> bool:
        counts = await queue_stats(cluster, "prefetch")
        return (counts["ready"], counts["in_flight"]) == (20, 0)

    await until(all_released, "the prefetched messages are ready again")
    async with await first_message(q, "prefetch", prefetch=1) as message:
        assert (message.body, message.attempt) == (10, 1)


async def test_lost_lease_raises_lease_lost(cluster: Cluster, q: QueueClient) -> None:
    await q.produce("lost", "x")
    message = await first_message(q, "lost")

    async def work() -> None:
        async with message, cluster.client(1) as other_consumer:
            await other_consumer.post(
                "/nack", {"message_id": message.id, "receipt": message.receipt}
            )
            # The client may prefetch the message again, but releases it a moment later. The other
            # consumer therefore waits.
            reply = await other_consumer.get("/consume?queue=lost&wait_ms=10000")
            assert isinstance(reply, Reply)
            assert reply.json["id"] == message.id

    with pytest.raises(LeaseLost):
        await work()
    assert message.lost
    # The other consumer's lease is intact.
    assert (await queue_stats(cluster, "lost"))["in_flight"] == 1


async def test_concurrent_requests_share_frames(q: QueueClient) -> None:
    await q.produce("frames", "first")
    frames_before = q.frames
    ids = await asyncio.gather(*(q.produce("frames", n) for n in range(100)))
    assert len(set(ids)) == 100
    assert q.frames - frames_before <= 10


async def test_combined_produces_have_their_own_results(cluster: Cluster, q: QueueClient) -> None:
    async with cluster.client(0) as admin:
        reply = await admin.request("PUT", "/queues/combined", body=b'{"max_length":4}')
    assert reply.status == 200
    first = await q.produce("combined", 0, idempotency_key="a")
    new, repeated = await asyncio.gather(
        q.produce("combined", 1), q.produce("combined", 0, idempotency_key="a")
    )
    assert (new.duplicate, repeated.duplicate, repeated) == (False, True, first)
    q.timeout_s = 2
    outcomes = await asyncio.gather(
        q.produce("combined", 2),
        q.produce("combined", "invalid", idempotency_key=""),
        q.produce("combined", 3),
        q.produce("combined", "no room"),
        return_exceptions=True,
    )
    assert [type(outcome) for outcome in outcomes] == [
        MessageId,
        InvalidArgument,
        MessageId,
        Refused,
    ]
    assert (outcomes[1].status, outcomes[3].status) == (400, 429)
    async with cluster.client(0) as client:
        reply = await client.get("/queues/combined/peek?max=9")
    assert isinstance(reply, Reply)
    assert [(item["id"], item["body"]) for item in reply.json["messages"]] == [
        (first, 0),
        (new, 1),
        (outcomes[0], 2),
        (outcomes[2], 3),
    ]


async def test_single_request_does_not_linger(
    q: QueueClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A request lingers when the client delays it so that other requests can share its frame."""
    monkeypatch.setattr(flushing, "LINGER_S", 600.0)
    async with asyncio.timeout(60):
        for n in range(3):
            await q.produce("lone", n)


async def test_requests_completed_together_do_not_linger(
    q: QueueClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first task to resume must not count the other completed requests as in flight.

    Otherwise, the client would delay that task's next request for `LINGER_S`.
    """
    await q.produce("rounds", 0)
    monkeypatch.setattr(flushing, "LINGER_S", 600.0)

    async def worker(number: int) -> None:
        for n in range(5):
            await q.produce("rounds", [number, n])

    async with asyncio.timeout(20):
        await asyncio.gather(*(worker(number) for number in range(8)))


async def test_rejected_request_raises_with_status(q: QueueClient) -> None:
    with pytest.raises(Refused) as exc_info:
        await q.produce("q" * 300, 1)
    assert exc_info.value.status == 400
    with pytest.raises(Refused) as exc_info:
        await q.produce("big", "x" * (2 << 20))
    assert exc_info.value.status == 413
    assert await q.produce("big", "small")
    with pytest.raises(Refused):
        await first_message(q, "q" * 300)


async def test_unreachable_cluster_raises_unavailable() -> None:
    async with QueueClient(f"127.0.0.1:{free_port()}", timeout=0.3) as q:
        with pytest.raises(Unavailable):
            await q.produce("nowhere", 1)


WORKER_SCRIPT = """
import asyncio, sys, time
from message_queue import blocking
from message_queue.client import QueueClient

def work():
    # Python runs no handler for a signal that arrives just before a sleep, until that sleep ends.
    for _ in range(6000):
        time.sleep(0.1)

async def main():
    async with QueueClient(sys.argv[1]) as q:
        async for message in q.consume(sys.argv[2]):
            async with message:
                print(message.body, flush=True)
                if sys.argv[2] == "terminated":
                    work()
                asyncio.get_running_loop().stop()  # This abandons main() in mid-block.
                await asyncio.sleep(600)

if sys.argv[2] == "blocking":
    for message in blocking.QueueClient(sys.argv[1]).consume(sys.argv[2]):
        with message:
            print(message.body, flush=True)
            work()

loop = asyncio.new_event_loop()
loop.create_task(main())
loop.run_forever()
"""


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGTERM")
async def test_process_exit_releases_messages_without_running_loop(
    cluster: Cluster, q: QueueClient
) -> None:
    sigterm_exit_code = -signal.SIGTERM
    for queue, exit_code in (
        ("terminated", sigterm_exit_code),
        ("blocking", sigterm_exit_code),
        ("stopped", 0),
    ):
        # Fewer than `prefetch`, so the subscription can accept more.
        await q.produce_many(queue, range(5))
        worker = await asyncio.create_subprocess_exec(
            sys.executable,
            "-c",
            WORKER_SCRIPT,
            cluster.urls[0],
            queue,
            cwd=MAIN.parent,
            stdout=PIPE,
        )
        assert worker.stdout is not None
        assert await worker.stdout.readline() == b"0\n"
        if exit_code == sigterm_exit_code:
            worker.terminate()
        assert await worker.wait() == exit_code
        counts = await queue_stats(cluster, queue)
        assert (counts["ready"], counts["in_flight"]) == (5, 0)
        async with await first_message(q, queue, prefetch=1) as message:
            assert message.attempt == 1


async def test_blocking_close_inside_message_block_settles_message(
    cluster: Cluster, q: QueueClient
) -> None:
    def work() -> None:
        with blocking.QueueClient(cluster.urls) as client:
            with next(messages := client.consume("closed", prefetch=1)):
                client.close()
            messages.close()

    await q.produce("closed", 1)
    await asyncio.to_thread(work)
    counts = await queue_stats(cluster, "closed")
    assert (counts["ready"], counts["in_flight"]) == (0, 0)


async def test_send_command_handles_long_lines_and_invalid_arguments(cluster: Cluster) -> None:
    async def send(*args: str, text: str = "") -> int:
        """Run the `send` command with `text` as its standard input, and return the exit code."""
        args = ("send", "lines", f"--url={cluster.urls[0]}", *args)
        return (await asyncio.to_thread(CliRunner().invoke, main.main, args, text)).exit_code

    assert await send("--lines", text=("x" * 20_000 + "\n") * 60) == 0
    assert (await queue_stats(cluster, "lines"))["ready"] == 60
    assert (await send("caf\udce9"), await send("x", "--ttl=nan")) == (2, 2)
