"""Compare the cost of the SQS protocol with that of the queue's native API.

    python bench/sqs.py

This process sends the same requests as boto3, but without boto3, which is slower than the server.
If moto is installed, its server is measured too.

The targets take turns, and each starts from an empty queue. The column "x" is the median ratio of a
target's CPU time to that of the native API. The native API acknowledges and fetches in one request,
whereas SQS needs two.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import sys
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import cache
from importlib.util import find_spec
from itertools import count
from math import nan
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Any, NamedTuple, cast

import import_paths  # noqa: F401
from systems import Ours, Session, System, cpu_s, listening

from testkit.bench.event_loop import run_with_uvloop
from testkit.bench.lean_client import LeanClient

CLIENTS = 32
BODY = "x" * 256
STOCK = 2000
MOTO_STOCK = 50  # moto scans the whole queue on every request.
# The head that boto3 1.45 sends. The `%x` fields differ per request, as they do in boto3.
HEAD = """\
POST / HTTP/1.1\r
Host: {address}\r
Accept-Encoding: identity\r
X-Amz-Target: AmazonSQS.{action}\r
Content-Type: application/x-amz-json-1.0\r
x-amzn-query-mode: true\r
User-Agent: Boto3/1.45.3 md/Botocore#1.45.3 ua/2.1 os/linux#6.18 md/arch#x86_64 lang/python#3.11.7 \
md/pyimpl#CPython m/E,g,b,Z,N cfg/retry-mode#standard Botocore/1.45.3\r
X-Amz-Date: 20261219T002313Z\r
Authorization: AWS4-HMAC-SHA256 Credential=test/20261219/us-east-1/sqs/aws4_request, \
SignedHeaders=content-type;host;x-amz-date;x-amz-target;x-amzn-query-mode, Signature=%064x\r
amz-sdk-invocation-id: 088c3f38-12a3-4f4b-888c-%012x\r
amz-sdk-request: attempt=1; max=3\r
Content-Length: %d\r
\r
"""


@cache
def _request(address: str, action: str) -> bytes:
    return (HEAD.format(address=address, action=action) + "%b").encode()


class _Client(LeanClient):
    def ask(self, request: bytes) -> asyncio.Future[tuple[int, bytes]]:
        return self._send(request)


class SqsSession(Session):
    """A minimal SQS client. Set `reconnects` if the server closes after every response."""

    numbers = count()

    def __init__(self, address: str, *, closes: bool = False) -> None:
        self._client: _Client | None = None
        self._address = address
        self._url = f"http://{address}/000000000000/bench"
        self._closes = closes

    async def ask(self, action: str, fields: dict[str, object]) -> dict[str, object]:
        """Call an SQS action and return the decoded response."""
        async with asyncio.timeout(60):
            text = await self._ask(action, json.dumps(fields).encode())
        return json.loads(text) if text else {}

    async def _ask(self, action: str, body: bytes) -> bytes:
        if self._client is None or self._closes:
            self.close()
            self._client = cast("_Client", await _Client.connect(self._address))
        n = next(self.numbers)
        request = _request(self._address, action) % (n, n, len(body), body)
        status, text = await self._client.ask(request)
        assert status == 200, (status, text)
        return text

    async def produce(self, body: bytes) -> None:
        """Send one message with SendMessage."""
        # Keep this as cheap as the client for /produce. Requests from a slower client arrive in
        # smaller batches, which raises the node's cost per message regardless of the protocol.
        fields = b'{"QueueUrl": "%b", "MessageBody": "%b"}' % (self._url.encode(), body)
        await self._ask("SendMessage", fields)

    async def produce_many(self, bodies: list[bytes]) -> None:
        """Send several messages with SendMessageBatch."""
        entries = [{"Id": str(n), "MessageBody": body.decode()} for n, body in enumerate(bodies)]
        await self.ask("SendMessageBatch", {"QueueUrl": self._url, "Entries": entries})

    async def take(self, most: int, wait_s: float) -> list[bytes]:
        """Receive up to `limit` messages and delete them."""
        found = await self.ask(
            "ReceiveMessage",
            {"QueueUrl": self._url, "MaxNumberOfMessages": most, "WaitTimeSeconds": int(wait_s)},
        )
        messages = found.get("Messages")
        assert isinstance(messages, list | None)
        if not messages:
            return []
        entries = [
            {"Id": str(n), "ReceiptHandle": message["ReceiptHandle"]}
            for n, message in enumerate(messages)
        ]
        if most == 1:
            del entries[0]["Id"]
            await self.ask("DeleteMessage", {"QueueUrl": self._url, **entries[0]})
        else:
            await self.ask("DeleteMessageBatch", {"QueueUrl": self._url, "Entries": entries})
        return [message["Body"].encode() for message in messages]

    def close(self) -> None:
        """Close the connection."""
        if self._client is not None:
            self._client.close()


class Moto(System):
    """moto's SQS server, which runs in one process and keeps everything in memory."""

    name = "moto"
    durable = False

    def __init__(self, root: Path, port: int) -> None:
        super().__init__(root)
        self._port = port

    async def start(self) -> None:
        """Start the server and create the queue."""
        command = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(self._port)]
        self.run(command, "moto.log", {"AWS_EC2_METADATA_DISABLED": "true"})
        await listening(self._port, self.processes[0])
        await self._ask("CreateQueue", QueueName="bench")

    async def fresh(self) -> None:
        """Delete and recreate the queue."""
        await self._ask("DeleteQueue", QueueUrl="bench")
        await self._ask("CreateQueue", QueueName="bench")

    async def connect(self) -> SqsSession:
        """Open a session."""
        return SqsSession(f"127.0.0.1:{self._port}", closes=True)

    async def stored(self) -> int:
        """Return the approximate number of messages."""
        found: Any = await self._ask("GetQueueAttributes", QueueUrl="bench", AttributeNames=["All"])
        return int(found["Attributes"]["ApproximateNumberOfMessages"])

    async def _ask(self, action: str, **fields: object) -> dict[str, object]:
        with closing(await self.connect()) as session:
            return await session.ask(action, fields)


class Way(NamedTuple):
    """A system together with the protocol that is used to reach it.

    `pid` is the process whose CPU time is measured. `prefill` is the number of messages to store
    before a receive workload.
    """

    name: str
    system: System
    connect: Callable[[], Awaitable[Session]]
    pid: int
    stock: int


class Figures(NamedTuple):
    """The result of one measurement."""

    rate: float
    p50_ms: float
    p99_ms: float
    cpu_us: float


Work = Callable[[Session], Awaitable[int]]


async def _one(session: Session) -> int:
    await session.produce(BODY.encode())
    return 1


async def _take(session: Session) -> int:
    return len(await session.take(1, 0))


async def _take_ten(session: Session) -> int:
    return len(await session.take(10, 0))


async def _ten(session: Session) -> int:
    await session.produce_many([BODY.encode()] * 10)
    return 10


WORKS: list[tuple[str, Work, int]] = [
    ("send, 32 clients", _one, CLIENTS),
    ("send, 1 client", _one, 1),
    ("send 10, 8 clients", _ten, 8),
    ("receive+delete, 32 clients", _take, CLIENTS),
    ("receive+delete 10, 8 clients", _take_ten, 8),
]


async def measure(way: Way, work: Work, clients: int, seconds: float) -> Figures:
    """Run a workload. Senders stop after `seconds`, and receivers when the queue is empty."""
    await way.system.fresh()
    sessions = [await way.connect() for _ in range(clients)]
    receives = work in (_take, _take_ten)
    if receives:
        for _ in range(way.stock * (4 if work is _take_ten else 1) // 10):
            await _ten(sessions[0])
    done = 0
    latencies: list[float] = []
    before, began = cpu_s([way.pid]), perf_counter()

    async def client(session: Session) -> None:
        nonlocal done
        while (at := perf_counter()) - began < seconds or receives:
            messages = await work(session)
            if not messages:
                break
            done += messages
            latencies.append((perf_counter() - at) * 1000)
        session.close()

    await asyncio.gather(*map(client, sessions))
    took, spent = perf_counter() - began, cpu_s([way.pid]) - before
    p99 = sorted(latencies)[len(latencies) * 99 // 100]
    return Figures(done / took, median(latencies), p99, spent / done * 1e6)


async def run(root: Path, args: argparse.Namespace) -> None:
    """Start the servers, and run and print the selected workloads."""
    ours, moto = Ours(root, http=True, port=args.port), Moto(root, args.port + 9)

    async def as_boto3() -> SqsSession:
        return SqsSession(ours.owner)

    try:
        await ours.start()
        with closing(await as_boto3()) as session:
            await session.ask("CreateQueue", {"QueueName": "bench"})
        ways = [
            Way("native", ours, ours.connect, ours.owner_pid(), STOCK),
            Way("SQS", ours, as_boto3, ours.owner_pid(), STOCK),
        ]
        if find_spec("moto") is not None:
            await moto.start()
            ways.append(Way("moto", moto, moto.connect, moto.pids()[0], MOTO_STOCK))
        print(f"{'':<38}{'messages/s':>12}{'p50 ms':>9}{'p99 ms':>9}{'CPU us':>9}{'x':>8}")
        for what, work, clients in WORKS:
            if args.only in what:
                rounds = [
                    [await measure(way, work, clients, args.seconds) for way in ways]
                    for _ in range(args.rounds)
                ]
                show(what, ways, rounds)
    finally:
        ours.stop()
        moto.stop()


def show(what: str, ways: list[Way], rounds: list[list[Figures]]) -> None:
    """Print the medians of one workload for each target."""
    for n, way in enumerate(ways):
        rate, p50, p99, us = map(median, zip(*(each[n] for each in rounds), strict=True))
        ratio = median(each[n].cpu_us / (each[0].cpu_us or nan) for each in rounds)
        print(f"{what:<30}{way.name:<8}{rate:>12,.0f}{p50:>9.2f}{p99:>9.2f}{us:>9.0f}{ratio:>8.2f}")


def main() -> None:
    """Parse the command line and run the benchmark."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--seconds", type=float, default=0.8, help="Duration of each measurement. Default: 0.8."
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument(
        "--only", default="", help="Run only the workloads whose name contains this text."
    )
    parser.add_argument(
        "--port",
        type=int,
        default=18500,
        help="First of ten consecutive ports to use. Default: 18500.",
    )
    parser.add_argument(
        "--dir", help="Parent directory for the data. Default: the temporary directory."
    )
    args = parser.parse_args()
    root = Path(tempfile.mkdtemp(prefix="queue-bench-", dir=args.dir))
    try:
        run_with_uvloop(run(root, args))
    finally:
        shutil.rmtree(root, ignore_errors=True)


if __name__ == "__main__":
    main()
