"""Tests of the blocking client under gevent and eventlet, signal handlers, forks and shutdown."""

import asyncio
import signal
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from queue_support.http_calls import get
from queue_support.nodes import DEADLINE_S, MAIN, queue_cluster
from testkit.cluster import Cluster
from testkit.patches import MONKEY_PATCHES

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.full,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.skipif(sys.platform == "win32", reason="Windows has no fork, SIGALRM or SIGTERM"),
]
PRELUDE = """
import atexit, os, random, signal, sys, threading, time, warnings
from message_queue.blocking import QueueClient
url, queue = sys.argv[1:]
client = QueueClient(url)
"""
GREENLETS = """
workers = [threading.Thread(target=client.produce, args=(queue, n)) for n in range(5)]
for worker in workers:
    worker.start()
for worker in workers:
    worker.join()
for count, message in enumerate(client.consume(queue, visibility=1)):
    with message:
        if count == 0:  # Block the hub for longer than the lease lasts.
            deadline = time.monotonic() + 1.5
            while time.monotonic() < deadline:
                pass
            assert not message.lost
        elif count == 2:
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(60)
"""
SIGNALS = """
class Alarm(Exception):
    pass

def raise_alarm(*_):
    if is_armed:
        raise Alarm

def repeat_ignored_alarm(unraisable):
    # Python ignores an exception in a finalizer or a weak reference callback, which the garbage
    # collector can run at any time. Without another alarm, a blocked call would never end.
    if unraisable.exc_type is Alarm:
        signal.setitimer(signal.ITIMER_REAL, 0.2)
    else:
        sys.__unraisablehook__(unraisable)

sys.unraisablehook = repeat_ignored_alarm
# A signal can arrive between the creation of a call's coroutine and its start.
warnings.filterwarnings("ignore", "coroutine .* was never awaited")
signal.signal(signal.SIGALRM, raise_alarm)
client.produce(queue + ".warm-up", 0)
for n in range(100):
    try:
        is_armed = True
        signal.setitimer(signal.ITIMER_REAL, random.uniform(0.00001, 0.004))
        client.produce(queue, n, idempotency_key=str(n))
        is_armed = False
    except Alarm:
        is_armed = False
        client.produce(queue, n, idempotency_key=str(n))
try:
    is_armed = True
    signal.setitimer(signal.ITIMER_REAL, 0.2)
    next(client.consume(queue + ".empty"))
except Alarm:
    is_armed = False
signal.setitimer(signal.ITIMER_REAL, 0)  # A signal during shutdown would kill the process.
with next(client.consume(queue)) as message:
    assert message.attempt == 1
"""
FORKS = """
client.produce(queue, "parent")
messages = client.consume(queue)
is_running = True

def keep_busy():
    while is_running:
        client.produce(queue + ".busy", 0)

busy = threading.Thread(target=keep_busy)
busy.start()
with next(messages) as message:
    for n in range(10):
        if (pid := os.fork()) == 0:
            client.produce(queue + ".children", n)
            sys.exit(0)  # This leaves the block, which must not settle the parent's message.
        assert os.waitpid(pid, 0)[1] == 0
    assert not message.lost
is_running = False
busy.join()
client.produce(queue, "parent again")
"""
FORK_IN_LOOP = """
client.produce_many(queue, ["first", "prefetched"])
messages = client.consume(queue, prefetch=2)  # The parent has no credit for a third message.
with next(messages):
    if pid := os.fork():
        assert os.waitpid(pid, 0)[1] == 0
if pid == 0:  # The child has left the block normally, and continues the loop.
    signal.alarm(30)  # Never outlive the test.
    client.produce(queue, "for the child")
    with next(messages) as message:
        assert message.body == "for the child"
    sys.exit(0)
with next(messages) as message:
    assert (message.body, message.attempt) == ("prefetched", 1)
"""
FORK_IN_ASYNCIO = """
import asyncio, message_queue

async def main():
    async with message_queue.QueueClient(url) as client:
        await client.produce_many(queue, [1, 2])
        messages = client.consume(queue)
        await (await anext(messages)).ack()
        if (pid := os.fork()) == 0:
            try:
                await anext(messages)
            except message_queue.QueueError:
                os._exit(0)
            os._exit(1)
        assert os.waitpid(pid, 0)[1] == 0
        await (await anext(messages)).ack()
        await messages.aclose()

asyncio.run(main())
"""
JOB_IN_CHILD = """
client.produce(queue, 0)
with next(client.consume(queue, visibility=2)) as message:
    if (pid := os.fork()) == 0:
        time.sleep(2.1)  # The lease that the child has inherited runs out.
        os._exit(message.lost)
    assert os.waitpid(pid, 0)[1] == 0
"""
CLOSE_IN_BLOCK = """
client.produce_many(queue, [1, 2])
for message in client.consume(queue):
    with message:
        client.close()
        assert not message.settled
assert message.settled
with next(client.consume(queue)) as message:
    assert message.body == 2
"""
LOST_BEFORE_BLOCK = """
from urllib.request import Request, urlopen
from message_queue.blocking import LeaseLost
for group in "ab":
    client.produce(queue, group, group_id=group)
messages = client.consume(queue)
kept, lost = next(messages), next(messages)
urlopen(Request(url + "/ack", f'{{"message_id":"{lost.id}","receipt":"{lost.receipt}"}}'.encode()))
time.sleep(0.3)
with kept:
    pass
try:
    with lost:
        sys.exit("the job has started")
except LeaseLost:
    assert lost.lost and lost.settled
"""
UNREAD_AT_EXIT = """
import asyncio, message_queue

async def subscribe():
    global messages
    messages = message_queue.QueueClient(url).consume(queue)
    await (await anext(messages)).ack()

client.produce(queue, "first")
loop = asyncio.new_event_loop()
loop.run_until_complete(subscribe())
client.produce(queue, "delivered to a socket that the stopped event loop never reads")
"""
DROPPED = """
import gc
client.produce(queue, 0)
count_descriptors = lambda: len(os.listdir("/dev/fd"))
before = count_descriptors()
for n in range(5):
    QueueClient(url).produce(queue, n)
message = next(QueueClient(url).consume(queue, prefetch=1))
gc.collect()
message.ack()  # The message has kept its client open.
del message
while count_descriptors() > before:
    gc.collect()
    time.sleep(0.02)
"""
SHUTDOWN = """
def after_main_thread():
    threading.main_thread().join()
    client.produce(queue, "from a thread")

atexit.register(lambda: QueueClient(url).produce(queue, "at exit"))
threading.Thread(target=after_main_thread).start()
"""
BLOCKING_JOB = """
signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
client.produce_many(queue, [0, 1])
for message in client.consume(queue, retry_delay=0):
    with message:
        {}
        while True:
            time.sleep(0.01)
"""
ASYNCIO_JOB = """
import asyncio, message_queue

async def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, sys.exit, 1)
    async with message_queue.QueueClient(url) as client:
        await client.produce_many(queue, [0, 1])
        async for message in client.consume(queue, retry_delay=0):
            async with message:
                {}
                await asyncio.Event().wait()

asyncio.run(main())
"""
THREAD_JOB = """
started, stopping = threading.Event(), threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopping.set())

def work():
    for message in client.consume(queue):
        with message:
            started.set()
            stopping.wait()
            sys.exit()

client.produce_many(queue, [0, 1])
threading.Thread(target=work).start()
started.wait()
try:
    signal.raise_signal(signal.{})
except KeyboardInterrupt:
    stopping.set()
sys.exit(1)
"""
THREADS_THAT_ALWAYS_EXIT = """
def work():
    with QueueClient(url) as own_client:
        for message in own_client.consume(queue, retry_delay=0):
            with message:
                attempts.append(message.attempt)
                sys.exit(1)

attempts = []
client.produce(queue, 0)
while 5 not in attempts:
    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
# A closing client may prefetch its own released message, which is an uncounted delivery too.
assert 1 < attempts.count(1) <= 16, attempts
assert attempts == [1] * attempts.count(1) + [2, 3, 4, 5], attempts
for letter in client.consume(queue + ".dead"):
    letter.ack()
    break
"""
GEVENT_HANDLER = """
import gevent, gevent.event

stopping = gevent.event.Event()
handler = gevent.signal_handler(signal.SIGTERM, stopping.set)
client.produce(queue, 0)
for message in client.consume(queue):
    with message:
        os.kill(os.getpid(), signal.SIGTERM)
        assert stopping.wait(60)
    break
"""
OWN_HANDLERS = """
numbers = signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT
def handler(*_):
    pass
for number in numbers:
    signal.signal(number, handler)
client.produce(queue, 0)
next(client.consume(queue)).ack()
client.close()
assert {signal.getsignal(number) for number in numbers} == {handler}
"""
CHAINED_HANDLER = """
def save_state(*arguments):
    previous(*arguments)
    sys.exit(0)

previous = signal.signal(signal.SIGTERM, save_state)
signal.raise_signal(signal.SIGTERM)
"""
C_HANDLER = """
import faulthandler
{}
faulthandler.register(signal.SIGTERM, file=open(os.devnull, "w"))
client.produce(queue, 0)
next(client.consume(queue)).ack()
client.close()
signal.raise_signal(signal.SIGTERM)
"""
LAST_CLOSE = """
import asyncio, message_queue
is_default = lambda: signal.getsignal(signal.SIGTERM) is signal.SIG_DFL

async def main():
    async with message_queue.QueueClient(url) as async_client:
        await async_client.produce(queue, 0)
        await (await anext(async_client.consume(queue))).ack()
        client.close()
        assert not is_default()

with QueueClient(url) as other:
    other.produce(queue, 0)
    next(other.consume(queue)).ack()
assert not is_default()
asyncio.run(main())
assert is_default()
with client:
    assert not is_default()
assert is_default()
QueueClient(url).produce(queue, 0)
assert is_default()
QueueClient(url)
assert is_default()
"""
POOL_IN_A_C_CALL = """
import hashlib, multiprocessing
client.produce(queue, 0)
with multiprocessing.get_context("fork").Pool(1) as pool:
    assert pool.apply(signal.getsignal, (signal.SIGTERM,)) == signal.SIG_DFL
    pool.apply_async(hashlib.pbkdf2_hmac, ("sha256", b"", b"", 2**30)).wait(0.1)
"""
SIGNAL_HANDLERS = {
    "own": OWN_HANDLERS,
    "chained": CHAINED_HANDLER,
    "c-before": C_HANDLER.format("client.close()"),
    "c-after": C_HANDLER.format(""),
    "last-close": LAST_CLOSE,
    "pool": POOL_IN_A_C_CALL,
}
"""Programs that exit with 0 only if SIGTERM behaves as it would without a client."""
SIGTERM_FROM_OUTSIDE = "os.system(f'(sleep 0.1; kill {os.getpid()}) &')"
EXITS = {
    "job": (BLOCKING_JOB.format("sys.exit(1)"), "", 2),
    "handler": (BLOCKING_JOB.format(SIGTERM_FROM_OUTSIDE), "", 1),
    **{
        f"{library}-handler": (BLOCKING_JOB.format(SIGTERM_FROM_OUTSIDE), patch, 1)
        for library, patch in MONKEY_PATCHES.items()
    },
    **{
        f"{name}-{code}": (
            program.replace("lambda *_: sys.exit(1)", "lambda *_: None").format(
                f"signal.raise_signal(signal.SIGTERM); sys.exit({code})"
            ),
            "",
            1 + code,
        )
        for name, program in (("flag", BLOCKING_JOB), ("async-flag", ASYNCIO_JOB))
        for code in (0, 1)
    },
    "thread-sigterm": (THREAD_JOB.format("SIGTERM"), "", 1),
    "thread-ctrl-c": (THREAD_JOB.format("SIGINT"), "", 1),
    "async-job": (ASYNCIO_JOB.format("sys.exit(1)"), "", 2),
    "async-thread": (ASYNCIO_JOB.format("await asyncio.to_thread(sys.exit, 1)"), "", 2),
    "async-handler": (ASYNCIO_JOB.format("signal.raise_signal(signal.SIGTERM)"), "", 1),
    "loop-handler": (ASYNCIO_JOB.format("signal.raise_signal(signal.SIGHUP)"), "", 1),
}
"""Programs that exit during a job, each with its monkey patch and the message's next attempt."""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with queue_cluster(tmp_path_factory.mktemp("blocking"), size=1) as cluster:
        yield cluster


async def run(cluster: Cluster, queue: str, program: str, patch: str = "") -> int | None:
    """Run a program that must print nothing, and return its exit code."""
    url = cluster.urls[0].replace("127.0.0.1", "localhost")  # A name also needs a DNS lookup.
    command = (sys.executable, "-Wignore::DeprecationWarning", "-c", patch + PRELUDE + program)
    process = await asyncio.create_subprocess_exec(
        *command, url, queue, cwd=MAIN.parent, stderr=PIPE
    )
    try:
        async with asyncio.timeout(2 * DEADLINE_S):
            _, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    assert errors.decode() == ""
    return process.returncode


async def counts(cluster: Cluster, queue: str) -> tuple[int, int]:
    """Return the numbers of a queue's ready and leased messages."""
    async with cluster.client(0) as client:
        stats = (await get(client, f"/queues/{queue}")).json
    return stats["ready"], stats["in_flight"]


@pytest.mark.parametrize("library", MONKEY_PATCHES)
async def test_greenlets_keep_their_leases_and_release_them_on_sigterm(
    cluster: Cluster, library: str
) -> None:
    assert await run(cluster, library, GREENLETS, MONKEY_PATCHES[library]) == -signal.SIGTERM
    assert await counts(cluster, library) == (3, 0)


async def test_client_works_after_exceptions_from_a_signal_handler(cluster: Cluster) -> None:
    assert await run(cluster, "signals", SIGNALS) == 0
    assert await counts(cluster, "signals") == (99, 0)


async def test_forked_children_use_the_client_without_affecting_the_parent(
    cluster: Cluster,
) -> None:
    assert await run(cluster, "forks", FORKS) == 0
    assert await counts(cluster, "forks") == (1, 0)
    assert await counts(cluster, "forks.children") == (10, 0)


async def test_client_works_while_the_interpreter_shuts_down(cluster: Cluster) -> None:
    assert await run(cluster, "shutdown", SHUTDOWN) == 0
    assert await counts(cluster, "shutdown") == (2, 0)


@pytest.mark.parametrize(
    ("queue", "program"), [("loop", FORK_IN_LOOP), ("aio", FORK_IN_ASYNCIO)], ids=["sync", "async"]
)
async def test_forked_child_receives_none_of_the_prefetched_messages(
    cluster: Cluster, queue: str, program: str
) -> None:
    assert await run(cluster, queue, program) == 0
    assert await counts(cluster, queue) == (0, 0)


async def test_client_reconnects_after_it_was_closed_inside_a_block(cluster: Cluster) -> None:
    assert await run(cluster, "reopened", CLOSE_IN_BLOCK) == 0
    assert await counts(cluster, "reopened") == (0, 0)


async def test_block_of_a_lost_grouped_message_does_not_start(cluster: Cluster) -> None:
    assert await run(cluster, "waited", LOST_BEFORE_BLOCK) == 0
    assert await counts(cluster, "waited") == (0, 0)


async def test_delivery_that_is_unread_at_exit_returns_to_its_queue(cluster: Cluster) -> None:
    assert await run(cluster, "unread", UNREAD_AT_EXIT) == 0
    assert await counts(cluster, "unread") == (1, 0)


async def test_garbage_collected_client_closes_its_connections(cluster: Cluster) -> None:
    assert await run(cluster, "dropped", DROPPED) == 0
    assert await counts(cluster, "dropped") == (5, 0)


@pytest.mark.parametrize("queue", EXITS)
async def test_exit_counts_as_an_attempt_unless_it_is_a_shutdown(
    cluster: Cluster, queue: str
) -> None:
    program, patch, next_attempt = EXITS[queue]
    assert await run(cluster, queue, program, patch) == (0 if queue.endswith("-0") else 1)
    async with cluster.client(0) as client:
        messages = (await get(client, f"/consume?queue={queue}&max=2")).json["messages"]
    assert [message["attempt"] for message in messages] == [next_attempt, 1]


async def test_job_that_always_ends_its_thread_becomes_a_dead_letter(cluster: Cluster) -> None:
    assert await run(cluster, "always", THREADS_THAT_ALWAYS_EXIT) == 0


async def test_consume_keeps_a_signal_handler_of_gevent(cluster: Cluster) -> None:
    assert await run(cluster, "graceful", GEVENT_HANDLER) == 0
    assert await counts(cluster, "graceful") == (0, 0)


@pytest.mark.parametrize("queue", SIGNAL_HANDLERS)
async def test_client_leaves_the_signal_handlers_alone(cluster: Cluster, queue: str) -> None:
    assert await run(cluster, queue, SIGNAL_HANDLERS[queue]) == 0


async def test_forked_child_reports_no_false_loss(cluster: Cluster) -> None:
    assert await run(cluster, "child-job", JOB_IN_CHILD) == 0
    assert await counts(cluster, "child-job") == (0, 0)
