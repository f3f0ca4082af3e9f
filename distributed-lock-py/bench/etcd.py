"""etcd as a contender, with its durable default settings and its HTTP gateway (`/v3/lock`).

Each client has its own lease, as with `etcdctl lock`. Unlocking deletes the key `<name>/<lease>`.
"""

from __future__ import annotations

import asyncio
import base64
import json
import shutil
import time
import urllib.request
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import import_paths  # noqa: F401
from aiohttp import ClientSession
from contender import HttpContender, expect_ok
from load import Sample

from processes import Server, free_ports, wait_until
from testkit.bench.event_loop import run_with_uvloop
from testkit.bench.lean_client import LeanClient

PAIR_PATHS = ("/v3/lock/lock", "/v3/lock/unlock")


def is_installed() -> bool:
    """Return whether etcd is on the path. Debian provides it as `etcd-server`."""
    return shutil.which("etcd") is not None


class Etcd(HttpContender):
    """A three-node etcd cluster."""

    name = "etcd"
    note = "durable defaults, HTTP gateway"

    def __init__(self, work_dir: Path) -> None:
        super().__init__(work_dir)
        ports = free_ports(2 * self.size)
        self._client_addresses = [f"127.0.0.1:{port}" for port in ports[: self.size]]
        self._peer_urls = [f"http://127.0.0.1:{port}" for port in ports[self.size :]]

    def start(self) -> None:
        """Start all nodes and wait for a leader."""
        for node in range(self.size):
            self._launch(node)
        wait_until("etcd's leader", lambda: self.leader() is not None)

    def restart(self, node: int) -> None:
        """Restart a killed node."""
        self._launch(node)
        wait_until("the restarted etcd", lambda: self._status(node) is not None)
        time.sleep(2)  # Let the node catch up before the next measurement.

    def leader(self) -> int | None:
        """Return the leader's index. Raise `OSError` if a running node does not respond."""
        members: dict[str, int] = {}
        leader = "0"
        for node, server in enumerate(self.nodes):
            if server is not None and server.alive:
                status = self._status(node)
                members[status["header"]["member_id"]] = node
                leader = status.get("leader", "0")
        return members.get(leader)

    def _launch(self, node: int) -> None:
        cluster = ",".join(f"n{i}={peer}" for i, peer in enumerate(self._peer_urls))
        client, peer = f"http://{self._client_addresses[node]}", self._peer_urls[node]
        self.nodes[node] = Server(
            [
                "etcd",
                "--name",
                f"n{node}",
                "--data-dir",
                f"{self.work_dir}/n{node}",
                "--listen-client-urls",
                client,
                "--advertise-client-urls",
                client,
                "--listen-peer-urls",
                peer,
                "--initial-advertise-peer-urls",
                peer,
                "--initial-cluster",
                cluster,
                "--initial-cluster-state",
                "new",
                "--logger",
                "zap",
                "--log-outputs",
                "stderr",
            ],
            self.work_dir / f"n{node}.log",
        )

    def _status(self, node: int) -> dict[str, Any]:
        request = urllib.request.Request(
            f"http://{self._client_addresses[node]}/v3/maintenance/status", b"{}"
        )
        with urllib.request.urlopen(request, timeout=2) as response:  # noqa: S310 - always http
            status: dict[str, Any] = json.load(response)
        return status

    # --- Measurements ---

    def measure_pairs(self, clients: int, seconds: float) -> Sample:
        """Measure acquire and release pairs on separate locks."""
        return self._measure_on_leader(
            clients, seconds, lambda client, i: _make_pair_operation(client, f"own{i}")
        )

    def measure_handovers(self, clients: int, seconds: float) -> Sample:
        """Measure acquire and release pairs on one contended lock."""
        return self._measure_on_leader(
            clients, seconds, lambda client, _: _make_pair_operation(client, "hot")
        )

    def measure_reads(self, clients: int, seconds: float) -> Sample:
        """Measure linearizable range requests."""

        async def make_read(client: LeanClient, number: int) -> Callable[[], Awaitable[None]]:
            body = json.dumps({"key": _b64(f"own{number}")}).encode()

            async def read() -> None:
                expect_ok(await client.post(b"/v3/kv/range", body), "range")

            return read

        return self._measure_on_leader(clients, seconds, make_read)

    def measure_blocking_client(self, seconds: float) -> Sample | None:
        """Measure pairs through a `requests` session, if that package is installed."""
        if find_spec("requests") is None:
            return None
        url = self._leader_url()
        bodies = run_with_uvloop(_prepare_bodies(url, "own-blocking"))
        with import_module("requests").Session() as session:

            def acquire_and_release() -> None:
                for path, body in zip(PAIR_PATHS, bodies, strict=True):
                    session.post(url + path, data=body).raise_for_status()

            return self.measure_blocking(acquire_and_release, seconds)

    def measure_asyncio_client(self, tasks: int, seconds: float) -> Sample:
        """Measure pairs through one aiohttp session, on asyncio's default event loop."""
        url = self._leader_url()

        async def acquire_and_release(session: ClientSession, bodies: tuple[bytes, bytes]) -> None:
            for path, body in zip(PAIR_PATHS, bodies, strict=True):
                async with session.post(url + path, data=body) as response:
                    await response.read()

        async def run_load() -> Sample:
            async with ClientSession(raise_for_status=True) as session:
                operations = [
                    partial(
                        acquire_and_release, session, await _prepare_bodies(url, f"task{index}")
                    )
                    for index in range(tasks)
                ]
                return await self.measure_tasks(operations, seconds)

        return asyncio.run(run_load())

    def _leader_url(self) -> str:
        wait_until("etcd's leader", lambda: self.leader() is not None)
        return f"http://{self._client_addresses[self.leader() or 0]}"

    def _measure_on_leader(
        self,
        clients: int,
        seconds: float,
        make_operation: Callable[[LeanClient, int], Awaitable[Callable[[], Awaitable[None]]]],
    ) -> Sample:
        wait_until("etcd's leader", lambda: self.leader() is not None)
        leader = self.leader()
        addresses = self._client_addresses if leader is None else [self._client_addresses[leader]]
        return self.measure_load(addresses, clients, seconds, make_operation)

    def run_with_leader_kill(self, before_s: float, after_s: float) -> tuple[float, list[float]]:
        """Kill the leader while eight clients use the other nodes."""
        wait_until("etcd's leader", lambda: self.leader() is not None)
        leader = self.leader() or 0
        survivors = [address for i, address in enumerate(self._client_addresses) if i != leader]
        completed_at: list[float] = []

        async def run_load() -> float:
            deadline = time.perf_counter() + before_s + after_s
            tasks = [
                asyncio.create_task(_run_client_with_retries(survivors, i, deadline, completed_at))
                for i in range(8)
            ]
            await asyncio.sleep(before_s)
            killed_at = time.perf_counter()
            server = self.nodes[leader]
            if server is not None:
                server.kill()
            self.nodes[leader] = None
            await asyncio.gather(*tasks)
            return killed_at

        killed_at = run_with_uvloop(run_load())
        return killed_at, sorted(completed_at)


def _b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


async def _make_request_bodies(client: LeanClient, lock: str) -> tuple[bytes, bytes]:
    """Obtain a lease, and return the request bodies that lock and unlock `lock` with it."""
    response = expect_ok(await client.post(b"/v3/lease/grant", b'{"TTL":60}'), "lease")
    lease = int(json.loads(response)["ID"])
    return (
        json.dumps({"name": _b64(lock), "lease": str(lease)}).encode(),
        json.dumps({"key": _b64(f"{lock}/{lease:x}")}).encode(),
    )


async def _prepare_bodies(url: str, lock: str) -> tuple[bytes, bytes]:
    """Call `_make_request_bodies` on a temporary connection."""
    with closing(await LeanClient.connect(url.removeprefix("http://"))) as client:
        return await _make_request_bodies(client, lock)


async def _make_pair_operation(client: LeanClient, lock: str) -> Callable[[], Awaitable[None]]:
    acquire, release = await _make_request_bodies(client, lock)

    async def acquire_and_release() -> None:
        expect_ok(await client.post(b"/v3/lock/lock", acquire), "lock")
        expect_ok(await client.post(b"/v3/lock/unlock", release), "unlock")

    return acquire_and_release


async def _run_client_with_retries(
    addresses: list[str], number: int, deadline: float, completed_at: list[float]
) -> None:
    client = await LeanClient.connect(addresses[number % len(addresses)])
    acquire, release = await _make_request_bodies(client, f"f{number}")
    while time.perf_counter() < deadline:
        try:
            async with asyncio.timeout(0.3):
                lock_status, _ = await client.post(b"/v3/lock/lock", acquire)
                unlock_status, _ = await client.post(b"/v3/lock/unlock", release)
        except (OSError, TimeoutError):
            client.close()
            client = await LeanClient.connect(addresses[number % len(addresses)])
            continue
        if lock_status == unlock_status == 200:
            completed_at.append(time.perf_counter())
        else:
            await asyncio.sleep(0.02)
