"""The description of a service for the contract checks, and a running cluster to check."""

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from testkit.cluster import Cluster, HttpClient, NodeView, Outcome, Reply
from testkit.cluster.waiting import TIMEOUT_SCALE

RETRY_STATUSES: Final = (307, 421, 503)  # Another node, or a later attempt, may succeed.
TIMEOUT_S: Final = 20.0 * TIMEOUT_SCALE


@dataclass(frozen=True, slots=True)
class Service:
    """The description of a service that the contract checks run against.

    Attributes:
        name: Short name of the service.
        directory: Root directory of the service.
        flags: Returns the arguments that follow main.py. They must use `view.data_dir`.
        post: Path and body of an example POST request. It must succeed every time that it is sent
            to a node that accepts writes.
        required_fields: The required fields of that body.
        string_fields: The fields of that body that must be strings.
        get: Path of a GET request that succeeds after the POST.
        data: Path of a GET request for the POST's data, without anything that changes with time.
        main: Path of main.py, relative to `directory`.
        size: Number of nodes.
        channels: Names of the ports that each node listens on.
        scheme: "http" or "https".
        env: Extra environment variables for the nodes.
        headers: Authorization headers to send with every request.
        public: Paths that need no authorization.
        skip: Documented paths that checks must not call, because they reconfigure the cluster.
        raw_body_paths: Paths of the writes that accept any body.
        max_body_bytes: The limit on the size of a request body.
        peers_flag: The flag with a peer list that must include the node itself, or None if the list
            contains only the other nodes.
        file_flag: A flag that takes the path of a readable file.
        link_path: Path of the peer WebSocket on the last channel, or None if there is none.
    """

    name: str
    directory: Path
    flags: Callable[[NodeView], Sequence[str]]
    post: tuple[str, Mapping[str, Any]]
    required_fields: tuple[str, ...]
    string_fields: tuple[str, ...]
    get: str
    data: str
    main: str = "main.py"
    size: int = 3
    channels: tuple[str, ...] = ("http",)
    scheme: str = "http"
    env: Mapping[str, str] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)
    public: tuple[str, ...] = ("/", "/healthz", "/readyz")
    skip: tuple[str, ...] = ()
    raw_body_paths: tuple[str, ...] = ()
    max_body_bytes: int = 1 << 20
    peers_flag: str | None = None
    file_flag: str = "--cluster_secret_file"
    link_path: str | None = "/peer/link"

    @property
    def post_path(self) -> str:
        """The path of the example POST request."""
        return self.post[0]

    @property
    def post_body(self) -> Mapping[str, Any]:
        """The body of the example POST request."""
        return self.post[1]

    def command(self, view: NodeView) -> list[str]:
        """Return the full command line of a node."""
        return [sys.executable, str(self.directory / self.main), *self.flags(view)]

    def cluster(self, root: Path) -> Cluster:
        """Create a cluster in `root`, which is also the nodes' working directory."""
        return Cluster(
            self.command,
            self.size,
            root=root,
            channels=self.channels,
            cwd=root,
            env={"CLUSTER_SECRET": "", **self.env},
            scheme=self.scheme,
            headers=self.headers,
        )


class Target:
    """A running cluster under test. `writer` is the index of the node that accepts writes."""

    def __init__(self, service: Service, cluster: Cluster) -> None:
        self.service = service
        self.cluster = cluster
        self.writer = 0

    async def find_writer(self) -> Reply:
        """Send the example POST to each node until one accepts it, and return the response."""
        path, body = self.service.post
        deadline = time.monotonic() + TIMEOUT_S
        outcome: Outcome | None = None
        while time.monotonic() < deadline:
            for index in range(self.service.size):
                async with self.cluster.client(index) as client:
                    outcome = await client.post(path, body)
                if isinstance(outcome, Reply) and 200 <= outcome.status < 300:
                    self.writer = index
                    return outcome
            await asyncio.sleep(0.05)
        raise AssertionError(f"no node accepted POST {path} {body}; last outcome: {outcome}")

    async def request(
        self,
        method: str,
        path: str,
        *,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        authorized: bool = True,
    ) -> Reply:
        """Send a request to the writer, and retry on the new writer if leadership has moved."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            async with self.client(authorized=authorized) as client:
                outcome = await client.request(method, path, body=body, headers=dict(headers or {}))
            assert isinstance(outcome, Reply), f"{method} {path}: {outcome}"
            if outcome.status not in RETRY_STATUSES or time.monotonic() > deadline:
                return outcome
            await self.find_writer()

    async def post(self, body: bytes, headers: Mapping[str, str] | None = None) -> Reply:
        """Send `body` to the path of the service's example POST."""
        return await self.request("POST", self.service.post_path, body=body, headers=headers)

    def client(self, *, authorized: bool = True) -> HttpClient:
        """Return a new client for the writer."""
        if authorized:
            return self.cluster.client(self.writer)
        return HttpClient.from_url(self.cluster.url(self.writer), tls=self.cluster.tls)

    @property
    def origin(self) -> str:
        """The writer's origin, as a browser would send it."""
        return self.cluster.url(self.writer)

    @asynccontextmanager
    async def stream(self, path: str) -> AsyncIterator[tuple[int, dict[str, str]]]:
        """Open an endless GET stream, yield its status and headers, and close it on exit."""
        parts = urlsplit(self.cluster.url(self.writer))
        reader, writer = await asyncio.open_connection(
            parts.hostname, parts.port, ssl=self.cluster.tls
        )
        try:
            lines = [f"GET {path} HTTP/1.1", f"Host: {parts.netloc}", "Accept: text/event-stream"]
            lines += [f"{name}: {value}" for name, value in self.service.headers.items()]
            writer.write("\r\n".join([*lines, "", ""]).encode())
            async with asyncio.timeout(TIMEOUT_S):
                head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")
            headers = {}
            for line in head[1:]:
                name, _, value = line.partition(":")
                headers[name.strip().lower()] = value.strip()
            yield int(head[0].split()[1]), headers
        finally:
            writer.close()


@contextmanager
def running(service: Service, root: Path) -> Iterator[Target]:
    """Run a cluster for a module-scoped fixture, without keeping an event loop open."""
    cluster = service.cluster(root)
    cluster.prepare()
    target = Target(service, cluster)

    async def start() -> None:
        await cluster.start_all()
        await target.find_writer()

    try:
        asyncio.run(start())
        yield target
    finally:
        cluster.close()
