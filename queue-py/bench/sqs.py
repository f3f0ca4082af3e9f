"""Compare the cost of the SQS protocol with that of the queue's native API.

    python bench/sqs.py

This process sends the same requests as boto3, but without boto3, which is slower than the server.
If `moto[server]` is installed, its server is measured too. Signatures are not verified.

Both APIs are driven by equally minimal clients. Slower clients lead to smaller batches, which cost
more per message.

The targets take turns, and each starts from an empty queue. The column "x" is the median ratio of a
target's CPU time to that of the native API. The native API acknowledges and fetches in one request,
whereas SQS needs two.
"""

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
from typing import NamedTuple, cast

import import_paths  # noqa: F401
from systems import QueueCluster, Session, System, read_cpu_time_s, wait_for_port

from testkit.bench.event_loop import run_with_uvloop
from testkit.bench.lean_client import LeanClient

CLIENTS = 32
BODY = "x" * 256
PREFILL = 2000
MOTO_PREFILL = 50  # moto scans the whole queue on every request.
# The head that boto3 1.45 sends. The `%x` fields differ per request, as they do in boto3.
REQUEST_HEAD = """\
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
def _request_template(address: str, action: str) -> bytes:
    return (REQUEST_HEAD.format(address=address, action=action) + "%b").encode()


class _Client(LeanClient):
    def send_raw(self, request: bytes) -> asyncio.Future[tuple[int, bytes]]:
        return self._send(request)


class SqsSession(Session):
    """A minimal SQS client.

    Set `reconnects` if the server closes the connection after a response.
    """

    _request_counter = count()

    def __init__(self, address: str, *, reconnects: bool = False) -> None:
        self._client: _Client | None = None
        self._address = address
        self._url = f"http://{address}/000000000000/bench"
        self._reconnects = reconnects

    async def call(self, action: str, fields: dict[str, object]) -> dict[str, object]:
        """Call an SQS action and return the decoded response."""
        async with asyncio.timeout(60):
            text = await self._call_raw(action, json.dumps(fields).encode())
        return json.loads(text) if text else {}

    async def _call_raw(self, action: str, body: bytes) -> bytes:
        if self._client is None or self._reconnects:
            self.close()
            self._client = cast("_Client", await _Client.connect(self._address))
        request_number = next(self._request_counter)
        request = _request_template(self._address, action) % (
            request_number,
            request_number,
            len(body),
            body,
        )
        status, response_body = await self._client.send_raw(request)
        assert status == 200, (status, response_body)
        return response_body

    async def produce(self, body: bytes) -> None:
        """Send one message with SendMessage."""
        # Keep this as cheap as the client for /produce. Requests from a slower client arrive in
        # smaller batches, which raises the node's cost per message regardless of the protocol.
        fields = b'{"QueueUrl": "%b", "MessageBody": "%b"}' % (self._url.encode(), body)
        await self._call_raw("SendMessage", fields)

    async def produce_many(self, bodies: list[bytes]) -> None:
        """Send several messages with SendMessageBatch."""
        entries = [{"Id": str(n), "MessageBody": body.decode()} for n, body in enumerate(bodies)]
        await self.call("SendMessageBatch", {"QueueUrl": self._url, "Entries": entries})

    async def consume(self, limit: int, wait_s: float) -> list[bytes]:
        """Receive up to `limit` messages and delete them."""
        response = await self.call(
            "ReceiveMessage",
            {"QueueUrl": self._url, "MaxNumberOfMessages": limit, "WaitTimeSeconds": int(wait_s)},
        )
        messages = response.get("Messages")
        assert isinstance(messages, list | None)
        if not messages:
            return []
        entries = [
            {"Id": str(n), "ReceiptHandle": message["ReceiptHandle"]}
            for n, message in enumerate(messages)
        ]
        if limit == 1:
            del entries[0]["Id"]
            await self.call("DeleteMessage", {"QueueUrl": self._url, **entries[0]})
        else:
            await self.call("DeleteMessageBatch", {"QueueUrl": self._url, "Entries": entries})
        return [message["Body"].encode() for message in messages]

    def close(self) -> None:
        """Close the connection."""
        if self._client is not None:
            self._client.close()


class Moto(System):
    """moto's SQS server, which runs in one process and keeps everything in memory."""

    name = "moto"

    def __init__(self, root: Path, port: int) -> None:
        super().__init__(root)
        self._port = port

    async def start(self) -> None:
        """Start the server and create the queue."""
        command = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(self._port)]
        self.launch(command, "moto.log", {"AWS_EC2_METADATA_DISABLED": "true"})
        await wait_for_port(self._port, self.processes[0])
        await self._call("CreateQueue", QueueName="bench")

    async def reset_queue(self) -> None:
        """Delete and recreate the queue."""
        await self._call("DeleteQueue", QueueUrl="bench")
        await self._call("CreateQueue", QueueName="bench")

    async def connect(self) -> SqsSession:
        """Open a session."""
        return SqsSession(f"127.0.0.1:{self._port}", reconnects=True)

    async def _call(self, action: str, **fields: object) -> dict[str, object]:
        with closing(await self.connect()) as session:
            return await session.call(action, fields)


class Target(NamedTuple):
    """A system together with the protocol that is used to reach it.

    `pid` is the process whose CPU time is measured. `prefill` is the number of messages to store
    before a receive workload.
    """

    name: str
    system: System
    connect: Callable[[], Awaitable[Session]]
    pid: int
    prefill: int


class Sample(NamedTuple):
    """The result of one measurement."""

    rate: float
    p50_ms: float
    p99_ms: float
    cpu_us: float


type Operation = Callable[[Session], Awaitable[int]]


async def _send_one(session: Session) -> int:
    await session.produce(BODY.encode())
    return 1


async def _receive_one(session: Session) -> int:
    return len(await session.consume(1, 0))


async def _receive_ten(session: Session) -> int:
    return len(await session.consume(10, 0))


async def _send_ten(session: Session) -> int:
    await session.produce_many([BODY.encode()] * 10)
    return 10


WORKLOADS: list[tuple[str, Operation, int]] = [
    ("send, 32 clients", _send_one, CLIENTS),
    ("send, 1 client", _send_one, 1),
    ("send 10, 8 clients", _send_ten, 8),
    ("receive+delete, 32 clients", _receive_one, CLIENTS),
    ("receive+delete 10, 8 clients", _receive_ten, 8),
]


async def measure(target: Target, operation: Operation, clients: int, seconds: float) -> Sample:
    """Run a workload. Senders stop after `seconds`, and receivers when the queue is empty."""
    await target.system.reset_queue()
    sessions = [await target.connect() for _ in range(clients)]
    receives = operation in (_receive_one, _receive_ten)
    if receives:
        for _ in range(target.prefill * (4 if operation is _receive_ten else 1) // 10):
            await _send_ten(sessions[0])
    completed = 0
    latencies: list[float] = []
    before, start_s = read_cpu_time_s([target.pid]), perf_counter()

    async def client(session: Session) -> None:
        nonlocal completed
        while (request_start_s := perf_counter()) - start_s < seconds or receives:
            messages = await operation(session)
            if not messages:
                break
            completed += messages
            latencies.append((perf_counter() - request_start_s) * 1000)
        session.close()

    await asyncio.gather(*map(client, sessions))
    elapsed_s, cpu_used_s = perf_counter() - start_s, read_cpu_time_s([target.pid]) - before
    p99 = sorted(latencies)[len(latencies) * 99 // 100]
    return Sample(completed / elapsed_s, median(latencies), p99, cpu_used_s / completed * 1e6)


async def run(root: Path, args: argparse.Namespace) -> None:
    """Start the servers, and run and print the selected workloads."""
    cluster, moto = QueueCluster(root, port=args.port), Moto(root, args.port + 9)

    async def connect_sqs() -> SqsSession:
        return SqsSession(cluster.owner)

    try:
        await cluster.start()
        with closing(await connect_sqs()) as session:
            await session.call("CreateQueue", {"QueueName": "bench"})
        targets = [
            Target("native", cluster, cluster.connect, cluster.owner_pid(), PREFILL),
            Target("SQS", cluster, connect_sqs, cluster.owner_pid(), PREFILL),
        ]
        if find_spec("moto") is not None:
            await moto.start()
            targets.append(Target("moto", moto, moto.connect, moto.pids()[0], MOTO_PREFILL))
        print(f"{'':<38}{'messages/s':>12}{'p50 ms':>9}{'p99 ms':>9}{'CPU us':>9}{'x':>8}")
        for label, operation, clients in WORKLOADS:
            if args.only in label:
                rounds = [
                    [await measure(target, operation, clients, args.seconds) for target in targets]
                    for _ in range(args.rounds)
                ]
                print_results(label, targets, rounds)
    finally:
        cluster.stop()
        moto.stop()


def print_results(label: str, targets: list[Target], rounds: list[list[Sample]]) -> None:
    """Print the medians of one workload for each target."""
    for index, target in enumerate(targets):
        rate, p50, p99, cpu_us = map(
            median, zip(*(round_samples[index] for round_samples in rounds), strict=True)
        )
        ratio = median(
            round_samples[index].cpu_us / (round_samples[0].cpu_us or nan)
            for round_samples in rounds
        )
        print(
            f"{label:<30}{target.name:<8}{rate:>12,.0f}{p50:>9.2f}{p99:>9.2f}{cpu_us:>9.0f}{ratio:>8.2f}"
        )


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
