"""A cluster of real standalone nodes on simulated machines.

Each machine runs `server.serve`, with its HTTP server, peer links, write log and SQLite file:

    async def script(cluster: Servers) -> None:
        await cluster.start(3, "--copies=1")
        async with cluster.client() as cache:
            await cache.set("k", 1)

    simulate(tmp_path, script)

The run fails as soon as a node logs an error or exits with a status other than 0.
"""

import asyncio
import hashlib
import json
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import ExitStack
from itertools import count, islice
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

import aiohttp

from cache_support.simulated_disks import Host, WorkerLoop, simulated_disks
from cache_support.simulated_workers import FakeListener
from mesi_cache import CacheClient, config, server
from mesi_cache.api import member
from mesi_cache.client import near_cache, reader, write_ids
from mesi_cache.core.placement import Placement
from mesi_cache.vendor.nodekit.http import health
from testkit.sim.machines import MAX_CONNECTIONS, simulated_system
from testkit.sim.virtual_loop import run_virtually

PORT = 8000
ADMIN_TOKEN = "admin"
WAIT_LIMIT_S = 60.0
POLL_INTERVAL_S = 0.2
WARNING_EVENTS = {
    "the backups take over": "failovers",
    "was outdated": "outdated directories",
    "this data directory is new": "lost disks detected",
    "of an incomplete record": "torn records",
    "copying the keys again": "repairs",
    "the other members store this node's keys": "withdrawals",
}


class Servers:
    """The hosts `node1`, `node2` and so on, at the addresses `10.0.0.1`, `10.0.0.2` and so on.

    Attributes:
        members: The hosts that belong to the cluster, whether or not their nodes are running.
        leaving: The member that is being removed. Its node refuses to start once it has left.
        flags: Additional flags for every node that starts.
        host_flags: Additional flags for single nodes, which override `flags`. They may contain
            the placeholder `{data_dir}`.
        expects_errors: Whether logged errors and exit statuses are left for the test to check.
        expected_errors: Parts of the only errors with which a node may halt otherwise.
        errors: The errors that the nodes have logged.
        expects_refusals: Whether a node may refuse to start.
        refusals: The messages with which nodes have refused to start.
        cleanup: Closes the files of all nodes after the run.
    """

    def __init__(self, loop: WorkerLoop, root: Path, cleanup: ExitStack) -> None:
        self.loop = loop
        self.root = root
        self.members: list[Host] = []
        self.leaving: Host | None = None
        self.flags: list[str] = []
        self.host_flags: dict[Host, list[str]] = {}
        self.expects_errors = False
        self.expected_errors: tuple[str, ...] = ()
        self.errors: list[str] = []
        self.expects_refusals = False
        self.refusals: list[str] = []
        self.cleanup = cleanup
        self.member_flags: dict[Host, str] = {}  # `--peers` or `--join`.
        self._reused_urls: dict[Host, str] = {}
        self.write_tokens({})

    def create(self, size: int, *flags: str) -> None:
        """Configure the initial members without starting them."""
        self.flags += flags
        self.members = [self._new_host() for _ in range(size)]
        self.list_members_as_peers()

    def list_members_as_peers(self) -> None:
        """Start each member with all members in `--peers` from now on."""
        peers = f"--peers={','.join(map(self.url, self.members))}"
        self.member_flags = dict.fromkeys(self.members, peers)

    async def start(self, size: int, *flags: str) -> list[Host]:
        """Start a new cluster, wait until it is healthy, and return its members."""
        self.create(size, *flags)
        self.start_all()
        await self.until_healthy()
        return list(self.members)

    def start_all(self) -> None:
        """Start the members that are not running."""
        for host in self.members:
            host.start()

    def join(self, url: str | None = None) -> Host:
        """Start a node on a new host with `--join`, optionally at the `url` of a stopped host."""
        host = self._new_host()
        if url:
            self._reused_urls[host] = url
        self.member_flags[host] = f"--join={','.join(map(self.url, self.members))}"
        self.members.append(host)
        host.start()
        return host

    def clone(self, original: Host) -> Host:
        """Return a stopped host whose node has the ID and the peers of `original`."""
        host = self._new_host()
        peers = ",".join(self.url(other) for other in self.members if other is not original)
        self.member_flags[host] = f"--peers={peers}"
        self.host_flags[host] = [f"--id={original.name}"]
        return host

    def is_initial_member(self, host: Host) -> bool:
        return self.member_flags[host].startswith("--peers")

    def _new_host(self) -> Host:
        return Host(self.loop, f"node{len(self.loop.hosts) + 1}", self.root, self._serve)

    def url(self, host: Host) -> str:
        own_url = f"http://10.0.0.{host.name.removeprefix('node')}:{PORT}"
        return self._reused_urls.get(host, own_url)

    def keys_at(self, host: Host, number: int) -> list[str]:
        """Return keys whose home is `host`, while the cluster has its initial members."""
        home = Placement(list(map(self.url, self.members))).home
        keys = (f"key{index}" for index in count())
        return list(islice((key for key in keys if home(key) == self.url(host)), number))

    def write_tokens(self, rights: dict[str, str]) -> None:
        """Replace the tokens file with one for the admin token and the given tokens."""
        entries = [
            {"name": token, "right": right, "sha256": hashlib.sha256(token.encode()).hexdigest()}
            for token, right in {ADMIN_TOKEN: "admin", **rights}.items()
        ]
        (self.root / "tokens.new").write_text(json.dumps(entries), "utf-8")
        (self.root / "tokens.new").replace(self.root / "tokens.json")

    async def _serve(self, host: Host) -> int:
        flags = [
            f"--id={host.name}",
            f"--addr={self.url(host).removeprefix('http://')}",
            f"--data_dir={host.directory}",
            f"--tokens_file={self.root / 'tokens.json'}",
            "--insecure",
            self.member_flags[host],
            *self.flags,
            *(flag.format(data_dir=host.directory) for flag in self.host_flags.get(host, ())),
        ]
        try:
            resources = member.open_member(config.read(flags, {}))
            self.cleanup.callback(resources.close)
            await asyncio.sleep(0)  # A process that has crashed during its recovery ends here.
            status = await server.serve(resources, MAX_CONNECTIONS)
        except config.ConfigError as error:
            if host is self.leaving and "has left the cluster" in str(error):
                return 2
            if self.expects_refusals:
                self.refusals.append(str(error))
                return 2
            raise
        if not status:
            resources.close()  # SQLite then moves its WAL into the database.
        is_expected = self.expects_errors or (status == 1 and self.expected_errors)
        assert not status or is_expected, f"{host.name} has exited with status {status}"
        return status

    # --- Requests ---

    def client(self, hosts: Sequence[Host] = (), **options: Any) -> CacheClient:
        """Return the shipped client. If `hosts` are given, it uses only those."""
        urls = [self.url(host) for host in hosts or self.members]
        return CacheClient(urls, token=ADMIN_TOKEN, **{"route_to_home": not hosts, **options})

    async def request(
        self, host: Host, path: str, body: object = None, token: str = ADMIN_TOKEN, **headers: str
    ) -> tuple[int, Any]:
        """Send one request, and return its status and body. The status is 0 without a response."""
        try:
            async with (
                asyncio.timeout(10),
                aiohttp.request(
                    "GET" if body is None else "POST",
                    self.url(host) + path,
                    json=body,
                    headers={"Authorization": f"Bearer {token}", **headers},
                ) as response,
            ):
                return response.status, await response.json()
        except aiohttp.ClientError, TimeoutError:
            return 0, {}

    async def get(self, host: Host, path: str) -> Any:
        """Return the body of a GET request that must succeed."""
        status, body = await self.request(host, path)
        assert status == 200, (host.name, path, status, body)
        return body

    # --- Faults and waits ---

    def isolate(self, host: Host) -> None:
        """Cut the links between `host` and the other members. Clients can still reach it."""
        for other in self.members:
            if other is not host:
                self.loop.net.blackhole_between(host.name, other.name)

    async def stop(self, *hosts: Host) -> None:
        """Send SIGTERM, and require that the nodes exit within five seconds."""
        for host in hosts:
            host.terminate()
        async with asyncio.timeout(5):
            while any(host.process for host in hosts):  # noqa: ASYNC110 - virtual time
                await asyncio.sleep(0.01)

    async def until(self, problem: Callable[[], Awaitable[object]]) -> None:
        """Poll until `problem` returns a false value. Any other value explains the wait."""
        deadline_s = self.loop.time() + WAIT_LIMIT_S
        while reason := await problem():
            assert self.loop.time() < deadline_s, f"still after {WAIT_LIMIT_S} s: {reason}"
            await asyncio.sleep(POLL_INTERVAL_S)

    async def until_ready(self, host: Host) -> None:
        """Wait until `/readyz` succeeds."""

        async def problem() -> object:
            status, body = await self.request(host, "/readyz")
            return status != 200 and (host.name, status, body)

        await self.until(problem)

    async def until_healthy(self, running: Sequence[Host] = ()) -> None:
        """Wait until the `running` members, by default all, are ready and have their backups."""
        hosts = running or self.members
        await self.until(lambda: self.find_backup_problem(hosts))
        for host in hosts:
            await self.until_ready(host)

    async def find_backup_problem(self, hosts: Sequence[Host]) -> object:
        """Return why `hosts` do not all serve the same view with backups in sync, or None."""
        copies = [flag for flag in self.flags if flag.startswith("--copies=")]
        has_backups = len(self.members) >= 3 and copies[-1:] != ["--copies=1"]
        expected = ("in_sync" if has_backups else "off", None, len(self.members), len(hosts))
        views = set()
        for host in hosts:
            status, body = await self.request(host, "/members")
            if status != 200:
                return host.name, status, body
            serving = sum(each["serving"] and each["connected"] for each in body["members"])
            state = body["backups"]["state"], body["change"], len(body["members"]), serving
            views.add((body["version"], body["backups"]["view"]))
            if state != expected or len(views) > 1:
                return host.name, body
        return None


class _LogMonitor(logging.Handler):
    """A log handler that counts the warnings of `WARNING_EVENTS`, and ends the run on an error."""

    def __init__(self, cluster: Servers) -> None:
        super().__init__(logging.WARNING)
        self._cluster = cluster

    def emit(self, record: logging.LogRecord) -> None:
        cluster, text = self._cluster, self.format(record)
        if record.levelno >= logging.ERROR:
            cluster.errors.append(text)
            if not (cluster.expects_errors or any(map(text.__contains__, cluster.expected_errors))):
                cluster.loop.failures.append({"exception": AssertionError(text)})
        cluster.loop.coverage.update(name for part, name in WARNING_EVENTS.items() if part in text)


def simulate[T](
    root: Path, script: Callable[[Servers], Coroutine[Any, Any, T]], seed: int = 0
) -> T:
    """Run `script` in virtual time, with a cluster that has no members yet."""

    async def main(loop: WorkerLoop) -> T:
        with ExitStack() as cleanup:
            cleanup.enter_context(simulated_system(loop, loop.rng, "mesi_cache", ()))
            cleanup.enter_context(simulated_disks(loop))
            cleanup.enter_context(
                mock.patch.object(member, "bind", lambda addr, _: FakeListener((addr.host, PORT)))
            )
            # Building the OpenAPI document at each start would take a third of the run's time.
            cleanup.enter_context(mock.patch.object(health, "openapi_document", return_value={}))
            # Near caches use the simulated process's loop instead of a thread, and no exit hooks.
            near_names = {"_caches": set(), "_exit_watch": mock.Mock(is_exiting=False)}
            cleanup.enter_context(
                mock.patch.multiple(near_cache, shared_loop=lambda: loop, **near_names)
            )
            # The seed does not determine when the garbage collector finalizes a client.
            cleanup.enter_context(mock.patch.object(reader, "weakref"))
            write_ids._idle_sessions.clear()  # The sessions of an earlier run would be reused.
            cluster = Servers(loop, root, cleanup)
            # Closing the tasks of killed processes after the run logs errors that mean nothing.
            cleanup.callback(logging.disable)
            logger, monitor = logging.getLogger("mesi_cache"), _LogMonitor(cluster)
            logger.addHandler(monitor)
            cleanup.callback(logger.removeHandler, monitor)
            return await script(cluster)

    root.mkdir(exist_ok=True)
    try:
        return run_virtually(main, Random(seed), WorkerLoop)
    finally:
        logging.disable(logging.NOTSET)


def store_flags(store: str) -> list[str]:
    """Return the flags that select a backing store, or the default one if `store` is empty."""
    return [f"--store={store}"] if store else []
