"""A fake node behind the real HTTP server, and raw connections to that server."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import cast

import msgspec

from message_queue.api.routes import NAME, build_api
from message_queue.api.stream import Streams
from message_queue.config import parse
from message_queue.core.ids import unpack_lsn
from message_queue.core.operations import (
    AckStatuses,
    Consume,
    Delivered,
    DirectOperation,
    Nack,
    Operation,
    Produce,
    Response,
    Settle,
)
from message_queue.core.placement.ring import PARTITIONS
from message_queue.metrics import Metrics
from message_queue.node.responses import definite_failure, error_response, unknown_outcome
from message_queue.node.service import NodeService
from message_queue.transport.step_scheduler import StepScheduler
from message_queue.vendor.nodekit.http.auth import Tokens
from message_queue.vendor.nodekit.http.events import EventHub
from message_queue.vendor.nodekit.http.origins import Origins
from message_queue.vendor.nodekit.http.server import Connection, HttpServer
from queue_support.http_requests import (
    GARBLED_PARTITION,
    UNAVAILABLE_PARTITION,
    WAITING_PARTITION,
    fake_id,
)
from testkit.cluster import waiting

WRONG_NODE = error_response(421, "Wrong node", owner="127.0.0.1:8001")
type Address = tuple[str, int]
type RawResponse = tuple[bytes, dict[bytes, bytes], bytes]


class FakeNode:
    """A fake `NodeService` whose behavior depends on the queue name.

    Most operations complete in the next event loop iteration. For queues whose name starts with
    `wait`, the test takes the callback from `waiting` and completes the operation itself. Queues
    whose name starts with `ready` always have a message.
    """

    def __init__(self) -> None:
        self.operations: list[Operation] = []
        self.metrics = Metrics.zero()
        self.waiting: asyncio.Queue[Callable[[Response], None]] = asyncio.Queue()
        self.leased = 0
        """Number of deliveries that were not undone."""
        self.polls = 0
        """Number of long polls in progress."""
        self.body = b"[1]"

    # --- The Service interface --------------------------------------------------------------------

    async def execute(self, operation: Operation, forward: bool = True) -> Response:
        return (await self._route(operation, forward)).response

    async def consume(self, operation: Consume, forward: bool = True) -> Delivered:
        return await self._route(operation, forward)

    def begin(
        self, operation: DirectOperation, done: Callable[[Response], None], forward: bool = True
    ) -> None:
        if not forward:
            done(WRONG_NODE)
            return
        self.operations.append(operation)
        self._complete(operation, done)

    def consume_now(self, operation: Consume) -> Delivered | None:
        if not operation.queue.startswith("ready"):
            return None
        self.operations.append(operation)
        return self._make_delivery(operation)

    async def _route(self, operation: Operation, forward: bool) -> Delivered:
        if not forward:
            return Delivered(WRONG_NODE)
        self.operations.append(operation)
        if isinstance(operation, Consume):
            return await self._consume(operation)
        done: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        self._complete(cast("DirectOperation", operation), done.set_result)
        return Delivered(await done)

    # --- Canned responses -------------------------------------------------------------------------

    def _complete(self, operation: DirectOperation, done: Callable[[Response], None]) -> None:
        queue = operation.queue if isinstance(operation, Produce) else ""
        if queue == "boom":
            raise RuntimeError("simulated failure")
        if queue.startswith("wait") or (
            isinstance(operation, Settle) and operation.partition == WAITING_PARTITION
        ):
            self.waiting.put_nowait(done)
        elif queue == "at-once":
            done(error_response(429, "Queue is full", 5, queue=queue, limit=3))
        else:
            asyncio.get_running_loop().call_soon(done, self._response_for(operation))

    def _response_for(self, operation: DirectOperation) -> Response:
        match operation:
            case Produce(queue="gone"):
                return unknown_outcome("No answer from the owner")
            case Produce(queue="none"):
                return definite_failure("No quorum")
            case Produce(queue="dup"):
                return Response(200, b'{"id":"a","queue":"dup","duplicate":true}')
            case Produce(queue="bad"):
                return Response(507, b"no json")
            case Produce(queue, messages, batch):
                ids = [fake_id(1, n + 1) for n in range(len(messages))]
                fields = {"ids": ids} if batch else {"id": ids[0], "queue": queue}
                return Response(201, msgspec.json.encode(fields | {"status": "created"}))
            case Settle(partition=partition):
                if partition == UNAVAILABLE_PARTITION:
                    return unknown_outcome("No quorum")
                statuses = tuple(self._status(item) for item in operation.lsns)
                body = (
                    b"?"
                    if partition == GARBLED_PARTITION
                    else msgspec.msgpack.encode(AckStatuses(statuses))
                )
                return Response(200, body)
            case Nack():
                status = self._status(operation.lsn)
                if status == 200:
                    return Response(200, b'{"status":"returned"}')
                return error_response(status, "Message not found", id="x")
            case _:
                return Response(200, b'{"status":"extended"}')

    @staticmethod
    def _status(packed: int) -> int:
        """Return 404 if the sequence number is a multiple of 5, 409 if of 7, or else 200."""
        seq = unpack_lsn(packed)[1]
        return 404 if seq % 5 == 0 else 409 if seq % 7 == 0 else 200

    async def _consume(self, operation: Consume) -> Delivered:
        queue = operation.queue
        await asyncio.sleep(0)
        if queue == "boom":
            raise RuntimeError("simulated failure")
        if queue == "gone":
            return Delivered(definite_failure("No quorum"))
        if queue.startswith("wait"):
            done: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
            self.waiting.put_nowait(lambda response: done.done() or done.set_result(response))
            self.polls += 1
            try:
                await done
            finally:
                self.polls -= 1
        return Delivered(Response(204)) if queue == "empty" else self._make_delivery(operation)

    def _make_delivery(self, operation: Consume) -> Delivered:
        self.leased += 1
        item = b'{"id":"i","queue":%b,"body":%b}' % (
            msgspec.json.encode(operation.queue),
            self.body,
        )
        body = b'{"messages":[%b]}' % item if operation.batch else item
        return Delivered(Response(200, body, messages=1), self._undo)

    def _undo(self) -> None:
        self.leased -= 1

    def is_cut_off(self) -> bool:
        return False

    def owners(self) -> list[str | None]:
        return [""] * PARTITIONS

    def not_ready_reason(self) -> str | None:
        return None

    def status(self) -> dict[str, object]:
        return {"id": "a"}


until = partial(waiting.until, poll_s=0.001)


class RawConnection:
    """A raw client connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    async def read_response(self) -> RawResponse:
        """Read one response, and return its status line, headers and body."""
        async with asyncio.timeout(20):
            head = await self.reader.readuntil(b"\r\n\r\n")
            status_line, *lines = head.rstrip().split(b"\r\n")
            headers = {k.lower(): v for k, v in (line.split(b": ", 1) for line in lines)}
            size = int(headers.get(b"content-length", b"0"))
            return status_line, headers, await self.reader.readexactly(size)

    async def request(self, *chunks: bytes) -> RawResponse:
        """Send the chunks one at a time, and return the response."""
        for chunk in chunks:
            self.writer.write(chunk)
            await self.writer.drain()
            await asyncio.sleep(0.005)  # Make each chunk arrive separately.
        return await self.read_response()


class RecordingServer(HttpServer):
    """An HTTP server that records its connections and counts those handed over to aiohttp."""

    def __init__(self, node: FakeNode, origins: Origins) -> None:
        super().__init__(NAME, origins=origins)
        self.node = node
        self.address: Address = ("", 0)
        self.clients: list[Connection] = []
        self.handed_over = 0

    def register(self, connection: Connection, transport: asyncio.Transport) -> bool:
        self.clients.append(connection)
        return super().register(connection, transport)

    def hand_over(self, transport: asyncio.Transport, data: bytes) -> None:
        self.handed_over += 1
        super().hand_over(transport, data)


@asynccontextmanager
async def serving(tmp_path: Path, tokens: Tokens | None = None) -> AsyncIterator[RecordingServer]:
    """Run an HTTP server on a free loopback port, with a `FakeNode` behind the API."""
    config = parse(
        [
            "--id=a",
            "--addr=127.0.0.1:8000",
            "--peers=127.0.0.1:8000",
            f"--dataDir={tmp_path}",
            "--max_body_bytes=2000",
            "--insecure",  # Some requests come through a proxy.
        ]
    )
    node = FakeNode()
    service = cast("NodeService", node)
    server = RecordingServer(node, Origins(config.scheme, config.access))
    streams = Streams(service, node.metrics, config.max_body_bytes, StepScheduler())
    server.serve(build_api(service, config, node.metrics, EventHub(), streams, tokens))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server.address = listener.getsockname()
        await server.listen(listener, None)
        try:
            yield server
        finally:
            await server.stop(20.0)


@asynccontextmanager
async def connected(server: RecordingServer) -> AsyncIterator[RawConnection]:
    """Open a raw connection to the server."""
    connection = RawConnection(*await asyncio.open_connection(*server.address))
    try:
        yield connection
    finally:
        connection.writer.close()
        with suppress(ConnectionError):
            await connection.writer.wait_closed()
