"""Two real nodes in the test's own process, whose cluster time moves only when the test moves it.

The nodes run `server.serve` with their real storage, TLS and HTTP server. Only the host's clocks
and the process's signals are replaced.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import aiohttp

from secure_store import server
from secure_store.config import parse
from secure_store.node.node import StoreNode
from secure_store.storage.static_access import AccessFiles
from secure_store.transport.tls import make_certificate
from secure_store.vendor.nodekit.peers.cluster_clock import ClusterClock, HostClocks
from secure_store.vendor.nodekit.system import process
from store_support.cluster import DEADLINE_S
from store_support.shared_pair import HttpResult
from testkit.cluster import Reservation, until

NODES = (0, 1)


class ManualClocks(HostClocks):
    """Clocks that stand still between changes to `elapsed_ms`."""

    def __init__(self) -> None:
        self.elapsed_ms = 0
        self._start_ms = time.time_ns() // 1_000_000

    def wall_ms(self) -> float:
        return self._start_ms + self.elapsed_ms

    def monotonic_ms(self) -> float:
        return self.elapsed_ms


class InProcessPair:
    """The nodes 0 and 1. Each reads `tokens<n>.json` and `policies<n>.json` in `root`.

    Attributes:
        primary: The node that is the primary.
        send_sighup: Each node's handler of SIGHUP.
        nodes: Each node's latest instance.
    """

    def __init__(
        self, root: Path, addresses: list[str], session: aiohttp.ClientSession, admin_token: str
    ) -> None:
        self.root = root
        self.clocks = ManualClocks()
        self.primary = 0
        self.send_sighup: dict[int, Callable[[], None]] = {}
        self.nodes: dict[int, StoreNode] = {}
        self._addresses = addresses
        self._session = session
        self._admin_token = admin_token
        self._running: dict[int, tuple[asyncio.Event, asyncio.Task[int]]] = {}

    async def start(self, node: int) -> None:
        """Start a node, without waiting until it listens."""
        root, peer_flag = self.root, "--primary" if node else "--replica"
        flags = [
            f"--id=node{node}",
            f"--addr={self._addresses[node]}",
            f"{peer_flag}=https://{self._addresses[1 - node]}",
            f"--data_dir={root / str(node)}",
            f"--cert={root / 'node.crt'}",
            f"--key={root / 'node.key'}",
            f"--tokens_file={root / f'tokens{node}.json'}",
            f"--policies_file={root / f'policies{node}.json'}",
        ]
        config, stop, handler = parse(flags, {}), asyncio.Event(), asyncio.Future[Any]()
        config.data_dir.mkdir(mode=0o700, exist_ok=True)

        async def serve() -> int:
            with process.bind(config.addr, "--addr") as listening_socket:
                keyring, files = server.load_keyring(config), AccessFiles(config)
                return await server.serve(
                    config, listening_socket, keyring, files, generated_cert=False
                )

        def create_node(*args: Any, **kwargs: Any) -> StoreNode:
            self.nodes[node] = StoreNode(*args, **kwargs)
            return self.nodes[node]

        with (
            mock.patch.object(server, "StoreNode", create_node),
            mock.patch.object(process, "create_stop_event", return_value=stop),
            mock.patch.object(server, "install_sighup_handler", lambda _, f: handler.set_result(f)),
            mock.patch.object(server, "ClusterClock", partial(ClusterClock, host=self.clocks)),
        ):
            task = asyncio.create_task(serve())
            self._running[node] = stop, task
            await asyncio.wait((task, handler), return_when=asyncio.FIRST_COMPLETED)
        assert handler.done(), task.result()
        self.send_sighup[node] = handler.result()

    async def stop(self, *nodes: int) -> None:
        """Stop those of the nodes that are running, as SIGTERM does."""
        for node in nodes:
            if node in self._running:
                stop, task = self._running.pop(node)
                stop.set()
                assert await task == 0

    async def wait_for_exit(self, node: int) -> int:
        """Wait until a node stops by itself, and return its exit code."""
        return await asyncio.wait_for(self._running.pop(node)[1], DEADLINE_S)

    async def open(
        self, node: int, token: str, method: str, path: str, body: Any = None
    ) -> aiohttp.ClientResponse:
        """Send a request, and return the response before its body is read."""
        url, headers = f"https://{self._addresses[node]}{path}", {"X-Vault-Token": token}
        headers["Authorization"] = f"Bearer {token}"
        return await self._session.request(method, url, json=body, headers=headers)

    async def send(
        self, node: int, token: str, method: str, path: str, body: Any = None
    ) -> HttpResult:
        """Send a request and return its result."""
        async with await self.open(node, token, method, path, body) as response:
            return HttpResult(response.status, await response.json(content_type=None))

    async def wait_in_step(self) -> None:
        """Wait until the primary accepts writes and the replica serves all of them."""

        async def is_in_step() -> bool:
            try:
                primary, replica = [
                    (await self.send(node, self._admin_token, "GET", "/replication")).json
                    for node in (self.primary, 1 - self.primary)
                ]
            except aiohttp.ClientConnectionError:
                return False
            return (primary.get("link"), replica.get("in_step")) == ("live", True) and primary[
                "last_seq"
            ] == primary["shown_seq"] == replica["shown_seq"]

        await until(is_in_step, "the replica is in step", timeout_s=DEADLINE_S, poll_s=0.01)

    async def promote_replica(self) -> None:
        """Promote the replica. The primary must be running, or must have stopped cleanly."""
        self.primary = 1 - self.primary
        result = await self.send(self.primary, self._admin_token, "POST", "/admin/promote")
        assert result.status == 200, result


@asynccontextmanager
async def in_process_pair(root: Path, admin_token: str) -> AsyncIterator[InProcessPair]:
    """Yield a pair whose nodes have not started yet, and stop them afterward."""
    make_certificate(root / "node.crt", root / "node.key", ("127.0.0.1",))
    async with AsyncExitStack() as stack:
        reservations = [Reservation() for _ in NODES]
        for reservation in reservations:
            stack.callback(reservation.release)
        # This call would freeze the objects of the whole test process.
        stack.enter_context(mock.patch.object(process, "tune_garbage_collector"))
        connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=root / "node.crt"))
        timeout = aiohttp.ClientTimeout(sock_read=DEADLINE_S)
        session = aiohttp.ClientSession(connector=connector, timeout=timeout)
        await stack.enter_async_context(session)
        pair = InProcessPair(root, [each.address for each in reservations], session, admin_token)
        stack.push_async_callback(pair.stop, *NODES)
        yield pair
