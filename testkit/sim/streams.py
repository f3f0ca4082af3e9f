"""In-memory TCP for the virtual event loop.

`StreamLoop` implements asyncio's `create_server()` and `create_connection()`, so aiohttp's client
and server run in a simulation unmodified.

Example:
    async def main(loop: StreamLoop) -> None:
        node = loop.process("node1")
        node.spawn(serve("10.0.0.1", 8000))          # Uses aiohttp.web.TCPSite.
        client = loop.process("client")
        client.spawn(fetch("http://10.0.0.1:8000"))  # Uses aiohttp.ClientSession.
        await asyncio.sleep(1)
        loop.net.reset()                             # Reset every connection.

    run_streaming(main, Random(seed))

A server can listen on any address. When a process is killed, its connections are reset and its
ports are closed. A paused process still accepts connections, as its kernel would. Data arrives
intact and in order, one chunk per write, after a random delay. Data is never encrypted, but both
sides see a connection that appears to use TLS. Set `Server.handshake_context` to have them verify
each other's certificates in a real handshake.
"""

import asyncio
import socket
import ssl
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from contextvars import Context, copy_context
from functools import cache, partial
from random import Random
from typing import Any, cast
from unittest import mock

from testkit.sim.time_scale import FAST, SyncQueue
from testkit.sim.tls import shake_hands
from testkit.sim.virtual_loop import Process, VirtualLoop, current_process, run_virtually

type Address = tuple[str, int]

HIGH_WATER_BYTES = 64 << 10
ANY_HOST = "0.0.0.0"  # noqa: S104 - no real socket is bound here


class Network:
    """The listeners, connections and injected faults of a `StreamLoop`."""

    def __init__(self, loop: StreamLoop, rng: Random) -> None:
        self._loop = loop
        self._rng = rng
        self.delay_ms: tuple[float, float] = (0.05, 1.0)
        self.delay_ms_by_port: dict[int, tuple[float, float]] = {}
        """Delays that replace `delay_ms` for the connections to these ports."""
        self.reset_probability = 0.0
        """Probability that a write is only partly delivered before the connection is reset."""
        self.idle_limit_s: float | None = None
        """Time after which an idle connection is reset, as a load balancer would do."""
        self.blackholed: set[Address] = set()
        """Addresses whose traffic is held back until `end_blackhole()` is called."""
        self.refusing: set[Address] = set()
        """Addresses that refuse connections, even if a server is listening."""
        self.certificates: dict[Address, bytes] = {}
        """The DER-encoded certificate that the server at each address presents to TLS clients."""
        self.hosts: dict[str, str] = {}
        """The address from which each process connects, by its name. The default is loopback."""
        self.listening: dict[Address, Server] = {}
        self.connections: list[Connection] = []
        self._silent_routes: set[tuple[str, str]] = set()  # Pairs of process names.
        self._next_port = 40_000
        self._blackhole_ended = asyncio.Event()

    def reset(self, predicate: Callable[[Connection], bool] = lambda _: True) -> int:
        """Reset the connections that match `predicate`, and return how many there were."""
        matching = [connection for connection in self.connections if predicate(connection)]
        for connection in matching:
            connection.reset()
        return len(matching)

    def end_blackhole(self, address: Address) -> None:
        """Remove `address` from `blackholed` and deliver the traffic that was held back."""
        self.blackholed.discard(address)
        self._resume(lambda connection: connection.address == address)

    def blackhole_between(self, source: str, target: str, *, one_way: bool = False) -> None:
        """Hold back the traffic between two processes, given their names, until `heal()`.

        Their other connections keep working, so this creates a partial partition. With `one_way`,
        data from `target` still arrives on existing connections. New connections hang in any case,
        because the TCP handshake needs both directions.
        """
        self._silent_routes.add((source, target))
        if not one_way:
            self._silent_routes.add((target, source))

    def heal(self) -> None:
        """End all blackholes and deliver the traffic that was held back."""
        self.blackholed.clear()
        self._silent_routes.clear()
        self._resume(lambda _: True)

    def is_silent(self, source: Process | None, target: Process | None) -> bool:
        """Return whether `blackhole_between()` holds back the data from `source` to `target`."""
        if source is None or target is None:
            return False
        return (source.name, target.name) in self._silent_routes

    def _resume(self, predicate: Callable[[Connection], bool]) -> None:
        self._blackhole_ended.set()
        self._blackhole_ended = asyncio.Event()
        for connection in list(self.connections):
            if predicate(connection):
                connection.client.schedule_delivery()
                connection.server.schedule_delivery()

    def on_process_killed(self, process: Process) -> None:
        """Close the ports and reset the connections of a killed process, as its kernel would."""
        for address, server in list(self.listening.items()):
            if server.process is process:
                del self.listening[address]
        self.reset(
            lambda connection: process in (connection.client.process, connection.server.process)
        )

    def free_port(self) -> int:
        """Return a port number that has not been used before."""
        self._next_port += 1
        return self._next_port

    def random_delay_s(self, address: Address) -> float:
        """Return a random delay for a connection to `address`."""
        return self._rng.uniform(*self.delay_ms_by_port.get(address[1], self.delay_ms)) / 1000

    def bytes_before_reset(self, size: int) -> int | None:
        """Return how many bytes of a write arrive before a reset, or None for no reset."""
        if self.reset_probability and self._rng.random() < self.reset_probability:
            return self._rng.randrange(size + 1)
        return None

    async def reach_server(self, address: Address) -> Server:
        """Return the server that listens on `address`.

        Like a real connect(), this blocks while the address is blackholed, and raises
        ConnectionRefusedError if nothing listens there.
        """
        await asyncio.sleep(self.random_delay_s(address))
        while self._is_unreachable(address):
            await self._blackhole_ended.wait()
        server = self._find_server(address)
        if server is None or address in self.refusing:
            # 111 is ECONNREFUSED on Linux.
            raise ConnectionRefusedError(111, f"Connect call failed {address}")
        return server

    def _find_server(self, address: Address) -> Server | None:
        return self.listening.get(address) or self.listening.get((ANY_HOST, address[1]))

    def _is_unreachable(self, address: Address) -> bool:
        """Return whether a connection attempt of the current process would hang."""
        server = self._find_server(address)
        source, target = current_process(), None if server is None else server.process
        is_silent = self.is_silent(source, target) or self.is_silent(target, source)
        return is_silent or address in self.blackholed


class Connection:
    """A pair of connected endpoints. `address` is the address that the client connected to."""

    def __init__(
        self, loop: StreamLoop, address: Address, server: Server, context: Context
    ) -> None:
        self.address = address
        self.client = Endpoint(loop, self, context)
        host = loop.net.hosts.get(self.client.process.name if self.client.process else "")
        self.client_address: Address = (host or "127.0.0.1", loop.net.free_port())
        self.server = Endpoint(loop, self, server.context.copy())
        self._loop = loop
        self.last_activity_s = loop.time()
        loop.net.connections.append(self)
        if loop.net.idle_limit_s is not None:
            loop.call_later(loop.net.idle_limit_s, self._reset_if_idle, loop.net.idle_limit_s)

    def peer_of(self, endpoint: Endpoint) -> Endpoint:
        """Return the endpoint at the other side of the connection."""
        return self.server if endpoint is self.client else self.client

    def reset(self) -> None:
        """Reset the connection on both sides and discard the data in flight."""
        if self in self._loop.net.connections:
            self._loop.net.connections.remove(self)
        for endpoint in (self.client, self.server):
            # 104 is ECONNRESET on Linux.
            endpoint.mark_lost(ConnectionResetError(104, "Connection reset by peer"))

    def _reset_if_idle(self, limit_s: float) -> None:
        if self not in self._loop.net.connections:
            return
        idle_s = self._loop.time() - self.last_activity_s
        if idle_s >= limit_s - 1e-9:  # Allow for floating-point rounding.
            self.reset()
        else:
            self._loop.call_later(limit_s - idle_s, self._reset_if_idle, limit_s)


class Endpoint(asyncio.Transport):
    """The transport for one side of a connection."""

    def __init__(self, loop: StreamLoop, connection: Connection, context: Context) -> None:
        super().__init__()
        self._loop = loop
        self._connection = connection
        self._context = context
        self.process: Process | None = context.run(current_process)
        self._protocol: asyncio.Protocol
        self._is_connected = False
        self._inbound: deque[bytes | None] = deque()
        """Chunks that the peer has written and that have not arrived yet. None stands for EOF."""
        self._propagating: deque[bytes | None] = deque()
        """Chunks that the time scale delays before `_inbound`. They fill no write buffer."""
        self._inbound_bytes = 0
        self._delivery_scheduled = False
        self._is_reading = True
        self._is_closing = False
        self._eof_sent = False
        self._is_disconnected = False
        self._writing_paused = False
        self._high_water_bytes = HIGH_WATER_BYTES
        self._extra_info: dict[str, Any] = {}

    def attach(self, protocol: asyncio.BaseProtocol, extra_info: dict[str, Any]) -> None:
        """Attach `protocol` to this transport. The caller must run in this side's context."""
        if self._is_disconnected:
            return  # The connection was reset before it was accepted, so accept() skips it.
        self._is_connected = True
        self._extra_info = extra_info
        self._protocol = cast(asyncio.Protocol, protocol)
        protocol.connection_made(self)

    def accept_soon(
        self, factory: Callable[[], asyncio.BaseProtocol], extra_info: dict[str, Any]
    ) -> None:
        """Create and attach the protocol as soon as this side's process runs."""
        self._call_soon(lambda: self.attach(factory(), extra_info))

    # The asyncio.Transport interface

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return optional information about the transport."""
        return self._extra_info.get(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Replace the protocol."""
        self._protocol = cast(asyncio.Protocol, protocol)

    def get_protocol(self) -> asyncio.BaseProtocol:
        """Return the current protocol."""
        return self._protocol

    def is_closing(self) -> bool:
        """Return whether the transport is closing or closed."""
        return self._is_closing

    def is_reading(self) -> bool:
        """Return whether the transport is receiving data."""
        return self._is_reading and not self._is_closing

    def pause_reading(self) -> None:
        """Stop delivering data to the protocol."""
        self._is_reading = False

    def resume_reading(self) -> None:
        """Resume delivering data to the protocol."""
        self._is_reading = True
        self.schedule_delivery()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send data to the peer, and pause the protocol if too much is buffered."""
        if self._is_closing or self._eof_sent or not data:
            return
        peer = self._connection.peer_of(self)
        payload = bytes(data)
        delivered_bytes = self._loop.net.bytes_before_reset(len(payload))
        peer.enqueue_inbound(payload if delivered_bytes is None else payload[:delivered_bytes])
        if delivered_bytes is not None:
            self._eof_sent = True  # TCP never delivers later writes after a gap.
            self._loop.call_later(self._loop.net.delay_ms[1] / 1000, self._connection.reset)
        elif peer.pending_bytes > self._high_water_bytes and not self._writing_paused:
            self._writing_paused = True
            self._protocol.pause_writing()

    def writelines(self, list_of_data: Any) -> None:
        """Send several buffers as a single write."""
        self.write(b"".join(list_of_data))

    def can_write_eof(self) -> bool:
        """Return True, because half-closing is supported."""
        return True

    def write_eof(self) -> None:
        """Close the write side after the buffered data has been delivered."""
        if not self._eof_sent and not self._is_closing:
            self._eof_sent = True
            self._connection.peer_of(self).enqueue_inbound(None)

    def get_write_buffer_size(self) -> int:
        """Return the number of bytes that the peer has not received yet."""
        return self._connection.peer_of(self).pending_bytes

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the high-water mark. The low-water mark is always a quarter of it."""
        self._high_water_bytes = HIGH_WATER_BYTES if high is None else high

    def get_write_buffer_limits(self) -> tuple[int, int]:
        """Return the low-water and high-water marks."""
        return self._high_water_bytes // 4, self._high_water_bytes

    def close(self) -> None:
        """Close the transport gracefully. Buffered data is still delivered."""
        if not self._is_closing:
            self.write_eof()
            self._is_closing = True
            self._call_soon(self.mark_lost, None)

    def abort(self) -> None:
        """Reset the connection."""
        self._connection.reset()

    # Methods used by the peer endpoint and the network

    @property
    def pending_bytes(self) -> int:
        """The number of bytes in flight to this endpoint."""
        return self._inbound_bytes

    def enqueue_inbound(self, data: bytes | None) -> None:
        """Queue a chunk that the peer wrote, or None for EOF."""
        sender = self._connection.peer_of(self).process
        if sender is not None and sender.blocked_output is not None:
            sender.blocked_output.append(partial(self.enqueue_inbound, data))
            return
        self._connection.last_activity_s = self._loop.time()
        self._propagating.append(data)
        if delay_s := self._loop.time_scale.round_trip_ms / 2000:
            self._loop.call_later(delay_s, self._end_propagation, context=Context())
        else:
            self._end_propagation()

    def _end_propagation(self) -> None:
        data = self._propagating.popleft()  # The oldest, even if the time scale has changed.
        self._inbound.append(data)
        self._inbound_bytes += len(data or b"")
        self.schedule_delivery()

    def schedule_delivery(self) -> None:
        """Schedule the delivery of the next queued chunk after a random delay."""
        if self._inbound and not self._delivery_scheduled and not self._is_disconnected:
            self._delivery_scheduled = True
            delay_s = self._loop.net.random_delay_s(self._connection.address)
            self._loop.call_later(delay_s, self._deliver_next, context=self._context)

    def _deliver_next(self) -> None:
        self._delivery_scheduled = False
        net, sender = self._loop.net, self._connection.peer_of(self).process
        is_blackholed = self._connection.address in net.blackholed or net.is_silent(
            sender, self.process
        )
        if not self._is_reading or self._is_disconnected or is_blackholed or not self._inbound:
            return
        data = self._inbound.popleft()
        self._inbound_bytes -= len(data or b"")
        self._connection.peer_of(self).on_peer_read()
        if self._is_closing:
            pass  # This side has closed, so the data is discarded.
        elif data is not None:
            self._protocol.data_received(data)
        elif not self._protocol.eof_received():
            self.close()
        self.schedule_delivery()

    def on_peer_read(self) -> None:
        """Resume a paused writer once the buffer has drained to the low-water mark."""
        if self._writing_paused and self.get_write_buffer_size() <= self._high_water_bytes // 4:
            self._writing_paused = False
            self._call_soon(self._protocol.resume_writing)

    def mark_lost(self, error: Exception | None) -> None:
        """Mark this side as disconnected and notify its protocol."""
        if self._is_disconnected:
            return
        self._is_disconnected = self._is_closing = True
        if self._is_connected:
            self._call_soon(self._protocol.connection_lost, error)
        if self._connection.peer_of(self).is_closing():
            connections = self._loop.net.connections
            if self._connection in connections:
                connections.remove(self._connection)

    def _call_soon(self, function: Callable[..., object], *arguments: Any) -> None:
        self._loop.call_soon(function, *arguments, context=self._context)


class _Socket:
    """A stand-in for the socket object that servers and transports expose."""

    family = socket.AF_UNSPEC  # Keeps callers from setting TCP options.

    def __init__(self, address: Address) -> None:
        self._address = address

    def getsockname(self) -> Address:
        return self._address

    getpeername = getsockname


class Server(asyncio.AbstractServer):
    """The server object that `StreamLoop.create_server()` returns."""

    def __init__(
        self,
        loop: StreamLoop,
        address: Address,
        factory: Callable[[], asyncio.BaseProtocol],
        tls: ssl.SSLContext | None,
    ) -> None:
        self._loop = loop
        self.address = address
        self.factory = factory
        self.tls = tls
        self.handshake_context: Callable[[], ssl.SSLContext] | None = None
        """Returns the context for a real TLS handshake. None skips the handshake."""
        self.context = copy_context()
        self.process = current_process()
        loop.net.listening[address] = self

    @property
    def sockets(self) -> Sequence[_Socket]:
        """The listening sockets, or an empty tuple if the server is closed."""
        return (_Socket(self.address),) if self.is_serving() else ()

    def get_loop(self) -> asyncio.AbstractEventLoop:
        """Return the server's event loop."""
        return self._loop

    def is_serving(self) -> bool:
        """Return whether the server accepts connections."""
        return self._loop.net.listening.get(self.address) is self

    async def start_serving(self) -> None:
        """Do nothing, because the server accepts connections as soon as it is created."""

    async def serve_forever(self) -> None:
        """Wait until the task is canceled."""
        await self._loop.create_future()

    def close(self) -> None:
        """Stop listening. Existing connections stay open."""
        if self.is_serving():
            del self._loop.net.listening[self.address]

    def close_clients(self) -> None:
        """Fail, because the simulated server does not track its connections."""
        raise RuntimeError("close each simulated connection through its transport")

    abort_clients = close_clients

    async def wait_closed(self) -> None:
        """Yield to the event loop once, because closing takes effect immediately."""
        await asyncio.sleep(0)


class _FakeSslObject:
    """A stand-in for the `ssl_object` of a TLS connection."""

    def __init__(self, der_certificate: bytes) -> None:
        self._der_certificate = der_certificate

    def getpeercert(self, binary_form: bool = False) -> object:
        return self._der_certificate if binary_form else {}

    def version(self) -> str:
        return "TLSv1.3"


class StreamLoop(VirtualLoop):
    """A virtual event loop with an in-memory network, available as `net`."""

    def __init__(self, rng: Random, executor_ms: tuple[float, float] = (0.05, 2.0)) -> None:
        super().__init__(rng, executor_ms)
        self.net = Network(self, rng)
        self.time_scale = FAST
        self.syncs = SyncQueue(self, lambda: self.time_scale)
        self._address_by_fd: dict[int, Address] = {}
        # A handshake costs as much as fifty requests, and the same contexts give the same result.
        self._shake_hands = cache(shake_hands)

    def on_process_killed(self, process: Process) -> None:
        """Close the ports and reset the connections of a killed process."""
        self.net.on_process_killed(process)

    async def _wait_for_round_trip(self) -> None:
        """Wait for a TCP or TLS handshake."""
        if self.time_scale.round_trip_ms:
            await asyncio.sleep(self.time_scale.round_trip_ms / 1000)

    async def sock_connect(self, sock: socket.socket, address: Any) -> None:
        """Remember the address for `create_connection()`. The real socket stays unconnected."""
        await self._wait_for_round_trip()
        await self.net.reach_server(address[:2])
        self._address_by_fd[sock.fileno()] = address[:2]

    async def create_connection(  # type: ignore[override]  # The base class has overloads.
        self,
        protocol_factory: Callable[[], asyncio.BaseProtocol],
        host: str | None = None,
        port: int | None = None,
        *,
        ssl: Any = None,
        sock: socket.socket | None = None,
        server_hostname: str | None = None,
        **_: Any,
    ) -> tuple[asyncio.Transport, asyncio.BaseProtocol]:
        """Open an in-memory connection and return its transport and protocol."""
        if sock is not None:
            address = self._address_by_fd.pop(sock.fileno())
            sock.close()
        else:
            address = (str(host), int(port or 0))
            await self._wait_for_round_trip()
        if ssl:
            await self._wait_for_round_trip()
        server = await self.net.reach_server(address)
        if (server.tls is None) != (not ssl):  # Only one of the two sides uses TLS.
            raise _tls_error()
        client_tls: object = _FakeSslObject(self.net.certificates.get(address, b""))
        server_tls = None
        if ssl and server.handshake_context is not None:
            hostname = server_hostname or address[0]
            client_tls, server_tls = self._shake_hands(ssl, server.handshake_context(), hostname)
        connection = Connection(self, address, server, copy_context())
        client_info = {
            "socket": _Socket(address),
            "peername": address,
            "sockname": connection.client_address,
            "sslcontext": ssl or None,
            "ssl_object": client_tls if ssl else None,
        }
        server_info = {
            "peername": connection.client_address,
            "sockname": address,
            "sslcontext": server.tls,
            "ssl_object": server_tls,
        }
        # Accept in the server's context. If its process is paused, the connection is established
        # now, as the kernel would do, but is handled only after the process resumes.
        connection.server.accept_soon(server.factory, server_info)
        protocol = protocol_factory()
        connection.client.attach(protocol, client_info)
        return connection.client, protocol

    async def create_server(  # type: ignore[override]  # The base class has overloads.
        self,
        protocol_factory: Callable[[], asyncio.BaseProtocol],
        host: Any = None,
        port: int | None = None,
        *,
        sock: socket.socket | None = None,
        ssl: ssl.SSLContext | None = None,
        **_: Any,
    ) -> Server:
        """Start an in-memory server."""
        if sock is not None:
            address: Address = sock.getsockname()[:2]
        else:
            address = (str(host or ANY_HOST), port or self.net.free_port())
        if address in self.net.listening:
            # 98 is EADDRINUSE on Linux.
            raise OSError(98, f"error while attempting to bind on address {address}: in use")
        server = Server(self, address, protocol_factory, ssl)
        # A process that crashes between two statements still finishes its current callback.
        if server.process is not None and not server.process.alive:
            self.net.on_process_killed(server.process)
        return server


def _tls_error() -> ssl.SSLError:
    return ssl.SSLError(1, "[SSL: WRONG_VERSION_NUMBER] wrong version number")


def run_streaming[T](main: Callable[[StreamLoop], Coroutine[Any, Any, T]], rng: Random) -> T:
    """Run `main(loop)` like `run_virtually()`, but on a `StreamLoop`."""
    # aiohttp expires idle connections by this clock, so the machine's speed would change the run.
    with mock.patch("aiohttp.connector.monotonic", _read_loop_time, create=True):
        return run_virtually(main, rng, StreamLoop)


def _read_loop_time() -> float:
    return asyncio.get_running_loop().time()
