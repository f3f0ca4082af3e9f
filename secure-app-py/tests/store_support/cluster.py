"""Helpers for tests that run a real pair of nodes in a temporary directory."""

import asyncio
import io
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, chdir, contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any
from unittest import mock

from store_support import script
from testkit.cluster import Cluster, HttpClient, NodeView, Reply, until
from testkit.cluster.waiting import TIMEOUT_SCALE

MAIN = Path(__file__).resolve().parents[2] / "main.py"
ADMIN = {"Authorization": "Bearer token-admin-123"}
USER = {"Authorization": "Bearer token-user-ABC"}
DEADLINE_S = 20.0 * TIMEOUT_SCALE


class StoreCluster(Cluster):
    """Real nodes of the store, with or without a witness."""

    status_timeout_s: float | None = None  # None selects the client's default.

    async def status(self, index: int) -> dict[str, Any]:
        """Return a node's status, or {} if it does not respond."""
        async with self.client(index) as client:
            reply = await client.get("/status", timeout_s=self.status_timeout_s)
        return reply.json if isinstance(reply, Reply) and reply.status == 200 else {}


class Pair(StoreCluster):
    """A cluster of two nodes that counts as started only when the replica has caught up.

    Otherwise a slow start of the replica would make a test run against a single primary.
    """

    async def start_all(self, timeout_s: float = DEADLINE_S) -> None:
        """Start both nodes and wait until the replica has caught up."""
        await super().start_all(timeout_s)
        await self.wait_linked()

    async def link_state(self, index: int = 0) -> str:
        """Return the `link` field of a node's status, or "unknown" if the request fails."""
        return str((await self.status(index)).get("link", "unknown"))

    async def wait_linked(self, index: int = 0) -> None:
        """Wait until the primary at `index` reports that its replica has caught up.

        The replica's readiness does not show that. A disconnected replica is ready, but responds
        with 503 after it reconnects, until it has the writes that it missed.

        The wait includes the node's next tick, which clears the reason for the last disconnection.
        If the pair were stopped before that tick, `doctor` could report it as disconnected.
        """

        async def is_linked() -> bool:
            status = await self.status(index)
            return status.get("link") == "live" and status["apart"] is None

        await until(is_linked)

    async def wait_unlinked(self, index: int = 0) -> None:
        """Wait until a node has noticed that its peer is gone.

        Until then, the node accepts writes and tries to replicate them, so a client gets an unknown
        outcome instead of a definite rejection.
        """

        async def is_unlinked() -> bool:
            return await self.link_state(index) == "down"

        await until(is_unlinked)


def make_pair(
    root: Path,
    *flags: str,
    proxied: bool = False,
    certificates: tuple[str, str] | None = None,
    headers: dict[str, str] = ADMIN,
    wildcard: bool = False,
) -> Pair:
    """Configure nodeA as the primary and nodeB as its replica.

    Args:
        root: The working directory of both nodes.
        *flags: Extra flags for both nodes.
        proxied: Route the peer connection through a proxy that can be cut.
        certificates: The base names of each node's `.crt` and `.key` files.
        headers: Default headers of the test clients.
        wildcard: Listen on 0.0.0.0.
    """

    def argv(view: NodeView) -> list[str]:
        name = f"node{'AB'[view.index]}"
        addr = view.bind().replace("127.0.0.1", "0.0.0.0") if wildcard else view.bind()
        command = [sys.executable, str(MAIN), f"--id={name}", f"--addr={addr}"]
        if view.index == 0:
            replica = view.dial(1, "http") if proxied else view.real(1)
            command.append(f"--replica=https://{replica}")
        if certificates is not None:
            cert_name = certificates[view.index]
            command += [f"--cert={cert_name}.crt", f"--key={cert_name}.key"]
        return [*command, *flags]

    return Pair(
        argv,
        2,
        root=root,
        cwd=root,
        channels=("http",),
        proxied=("http",) if proxied else (),
        scheme="https",
        headers=headers,
        env={"CLUSTER_SECRET": ""},
    )


@contextmanager
def running_pair(root: Path, *flags: str) -> Iterator[Cluster]:
    """Run a pair for a module-scoped fixture."""
    cluster = make_pair(root, *flags)
    cluster.prepare()
    try:
        asyncio.run(cluster.start_all())
        yield cluster
    finally:
        cluster.close()


async def set_value(client: HttpClient, key: str, value: Any, **fields: Any) -> Reply:
    """Send `POST /set` and return the response."""
    reply = await client.post("/set", {"key": key, "value": value, **fields}, timeout_s=10)
    assert isinstance(reply, Reply), reply
    return reply


async def http_request(
    client: HttpClient, method: str, path: str, body: Any = None, **headers: str
) -> Reply:
    """Send a request with an optional JSON body and return the response."""
    raw = None if body is None else json.dumps(body).encode()
    reply = await client.request(method, path, body=raw, headers=headers)
    assert isinstance(reply, Reply), reply
    return reply


async def http_get(client: HttpClient, path: str, **headers: str) -> Reply:
    """Send a GET and return the response."""
    reply = await client.request("GET", path, headers=headers)
    assert isinstance(reply, Reply), reply
    return reply


@asynccontextmanager
async def open_stream(
    cluster: Cluster, index: int, path: str, token: str, *headers: str
) -> AsyncIterator[asyncio.StreamReader]:
    """Open a stream and read past its first comment. HTTP/1.0 avoids chunked encoding."""
    host, port = cluster.views[index].bind().split(":")
    reader, writer = await asyncio.open_connection(host, int(port), ssl=cluster.tls)
    lines = [f"GET {path} HTTP/1.0", "Host: localhost", f"Authorization: Bearer {token}", *headers]
    writer.write("\r\n".join([*lines, "", ""]).encode())
    try:
        async with asyncio.timeout(20):
            head = await reader.readuntil(b": connected\n\n")
            assert b"200 OK" in head
            yield reader
    finally:
        writer.close()


def run_command(root: Path, *args: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run `main.py` with these arguments in `root`.

    Admin commands run in this process, which saves a second each. If the first argument is a flag,
    a node runs in a subprocess, and is expected to fail at startup.
    """
    if args[0].startswith("-"):
        return subprocess.run(
            [sys.executable, str(MAIN), *args],
            cwd=root,
            capture_output=True,
            text=True,
            timeout=3 * DEADLINE_S,
            check=False,
        )
    # Like a real pipe, standard output also accepts bytes.
    output, stderr = io.BytesIO(), io.StringIO()
    stdout = io.TextIOWrapper(output, encoding="utf-8", newline="\n", write_through=True)
    with mock.patch.dict(os.environ, environment), chdir(root):
        try:
            with redirect_stdout(stdout), redirect_stderr(stderr):
                exit_code = script.main(args)
        except SystemExit as exit_error:
            exit_code = int(exit_error.code or 0)
    return subprocess.CompletedProcess(
        args, exit_code, output.getvalue().decode(), stderr.getvalue()
    )


def json_body(value: Any) -> bytes:
    """Encode a value as JSON."""
    return json.dumps(value).encode()


def files_under(path: Path) -> list[Path]:
    """Return all files below a directory."""
    return [p for p in path.rglob("*") if p.is_file()]


def make_openssl_certificate(path: Path) -> None:
    """Create `server.crt` and `server.key` with OpenSSL, accepting every default."""
    args = "req -x509 -newkey rsa:4096 -nodes -keyout server.key -out server.crt -days 365"
    subprocess.run(
        ["openssl", *args.split()],
        cwd=path,
        input="\n" * 7,
        text=True,
        check=True,
        capture_output=True,
    )
