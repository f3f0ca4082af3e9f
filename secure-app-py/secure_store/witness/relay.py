"""The witness's relay, which gives clients one address that always leads to the primary.

Terraform and Vault's clients accept only one address, so they lose the store together with that
machine. The relay copies bytes between such a client and the primary. TLS ends at the primary, so
the witness sees neither tokens nor secrets. A redirect would not work, because Go's HTTP client
drops the credentials when the host changes.

The witness starts every epoch, so the relay needs no health checks. When the primary changes, the
relay closes its connections to the old one, which may never respond again.
"""

import asyncio
import logging
import socket
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager

from secure_store.config import Address
from secure_store.vendor.nodekit.observability.request_log import log_limit
from secure_store.vendor.nodekit.peers.dialing import connect_socket
from secure_store.vendor.nodekit.peers.resolver import resolve
from secure_store.vendor.nodekit.system.listeners import start_accepting
from secure_store.vendor.nodekit.system.tasks import BackgroundTasks

log = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 2.5
RETRY_INTERVAL_S = 0.1
WAIT_TIMEOUT_S = 8.0  # How long a client waits for a primary. Go ends a handshake after 10 s.
IDLE_TIMEOUT_S = 120.0
CHUNK_BYTES = 64 << 10


class Relay:
    """A TCP proxy for the current primary. `nodes` maps each node's ID to its address."""

    def __init__(self, nodes: Mapping[str, Address], max_connections: int) -> None:
        self._nodes = nodes
        self._max_connections = max_connections
        self._primary_id = ""
        self._stop_accepting: Callable[[], None] = lambda: None
        self._tasks = BackgroundTasks(
            lambda error: log.error("relaying a connection failed", exc_info=error)
        )
        # The timeouts of all connections, and connection attempts, to the current primary.
        self._timeouts: set[asyncio.Timeout] = set()

    def set_primary(self, node_id: str) -> None:
        """Relay new connections to this node, and close all connections to the other one."""
        if node_id == self._primary_id:
            return
        self._primary_id = node_id
        if self._nodes and node_id not in self._nodes:
            log.error("cannot relay to the primary: add --node %s=https://host:port", node_id)
        while self._timeouts:
            timeout = self._timeouts.pop()
            if not timeout.expired():
                timeout.reschedule(0)

    async def start(self, listening_socket: socket.socket) -> None:
        """Start accepting clients."""
        self._stop_accepting = await start_accepting(
            listening_socket,
            lambda: asyncio.StreamReaderProtocol(asyncio.StreamReader(), self._accept),
        )

    async def stop(self) -> None:
        """Stop accepting clients, and close all connections."""
        self._stop_accepting()
        await self._tasks.stop()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._tasks.running) >= self._max_connections:
            log_limit("rejected a connection: the relay's connection limit is reached")
            writer.transport.abort()
            return
        self._tasks.spawn(self._serve(reader, writer))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Relay one client until both directions have ended, or until either side fails."""
        open_writers = [writer]
        try:
            node_reader, node_writer = await self._connect()
            open_writers.append(node_writer)
            async with self._until_failover(IDLE_TIMEOUT_S) as timeout:
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._copy(reader, node_writer, timeout))
                    group.create_task(self._copy(node_reader, writer, timeout))
                while open_writers:  # Unlike `abort`, this sends the data that is still buffered.
                    open_writers[-1].close()
                    await open_writers[-1].wait_closed()
                    open_writers.pop()
        except* OSError as errors:  # This includes TimeoutError.
            log.debug("a relayed connection has ended: %r", errors.exceptions[0])
        finally:
            for open_writer in open_writers:
                open_writer.transport.abort()

    @asynccontextmanager
    async def _until_failover(self, timeout_s: float) -> AsyncIterator[asyncio.Timeout]:
        """Raise `TimeoutError` in the block after `timeout_s`, or when the primary changes."""
        async with asyncio.timeout(timeout_s) as timeout:
            self._timeouts.add(timeout)
            try:
                yield timeout
            finally:
                self._timeouts.discard(timeout)

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the primary, waiting for a failover if necessary. Raise `TimeoutError`."""
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while True:
                if (address := self._nodes.get(self._primary_id)) is not None:
                    try:
                        async with self._until_failover(CONNECT_TIMEOUT_S):
                            sock = await connect_socket(await resolve(address.host, address.port))
                            streams = await asyncio.open_connection(sock=sock)
                    except OSError as e:
                        log.debug("cannot connect to the primary at %s: %r", address, e)
                    else:
                        if address == self._nodes.get(self._primary_id):
                            return streams
                        streams[1].transport.abort()
                await asyncio.sleep(RETRY_INTERVAL_S)

    async def _copy(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, timeout: asyncio.Timeout
    ) -> None:
        """Copy one direction of a connection until it ends, and postpone the idle timeout."""
        loop = asyncio.get_running_loop()
        while (data := await reader.read(CHUNK_BYTES)) and not writer.is_closing():
            if timeout in self._timeouts and not timeout.expired():
                timeout.reschedule(loop.time() + IDLE_TIMEOUT_S)
            writer.write(data)
            await writer.drain()
        if not writer.is_closing():
            writer.write_eof()
