"""A pair of real nodes and an optional real witness, on simulated machines in virtual time.

Each node runs `server.serve`, with its request handling, engine, writer thread, SQLite files, audit
log and links. Every process has its own certificate, as after `init`.
"""

import asyncio
import functools
import hashlib
import inspect
import json
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from operator import itemgetter
from pathlib import Path
from random import Random
from subprocess import CompletedProcess
from typing import Any, NamedTuple
from unittest import mock

import aiohttp

from secure_store import SecureClient, Trust, config, server
from secure_store.storage.keyring import make_master_key
from secure_store.transport.tls import make_certificate
from secure_store.vendor.nodekit.peers.cluster_clock import ClusterClock
from secure_store.witness import server as witness_server
from store_support.cluster import run_command
from store_support.simulated_host import Host, ManualClocks, simulated_hosts
from testkit.sim.streams import StreamLoop, run_streaming

PORT = 8000
ADMIN_TOKEN = "ops"  # A static token's secret is its name.
FROM_PRIMARY = {"X-Read-From": "primary"}
WAIT_LIMIT_S = 30.0
POLL_INTERVAL_S = 0.02


class Reply(NamedTuple):
    """A response. `status` is 0 if none has arrived, and `json` is {} if the body is not JSON."""

    status: int
    json: Any
    headers: Mapping[str, str]

    @property
    def is_degraded(self) -> bool:
        """Whether the primary reports that its replica is not in step."""
        return self.headers.get("X-Replication") == "degraded"


class SimulatedPair:
    """The nodes `a` and `b`, of which `a` starts as the primary, and the machine `witness`.

    Attributes:
        hosts: The machines that the pair uses. The witness is among them only if it is enabled.
        expected_errors: Texts of the errors that a process may log without ending the run.
        expects_refusals: Whether a node may refuse to start without ending the run.
    """

    def __init__(self, loop: StreamLoop, root: Path, stack: ExitStack, has_witness: bool) -> None:
        self.loop = loop
        self.root = root
        self.expected_errors: list[str] = []
        self.expects_refusals = False
        self.a = Host(loop, "a", "10.0.0.1", root, self._run_node)
        self.b = Host(loop, "b", "10.0.0.2", root, self._run_node)
        self.witness = Host(loop, "witness", "10.0.0.3", root, self._run_witness)
        self.nodes = self.a, self.b
        self.hosts = (*self.nodes, self.witness) if has_witness else self.nodes
        self.urls = [self.url(node) for node in self.nodes]
        self._stack = stack
        self._clone_count = 0
        self._notes: list[tuple[float, str]] = []
        self._session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=False))
        for host in self.hosts:
            self.install_certificate(host, self.create_certificate(host))
        for node in self.nodes:
            make_master_key(node.files / "master.key")
            self.write_tokens(node, {})
            self.write_file(node, "policies.json", "{}")
            if has_witness:
                node.flags["witness"] = self.url(self.witness)
                node.flags["witness_cert"] = str(self.witness.files / "pinned.crt")
        self.assign_flags(primary=self.a)

    def url(self, host: Host) -> str:
        """Return the URL of a node or the witness."""
        return f"https://{host.address}:{PORT}"

    def other(self, node: Host) -> Host:
        """Return the other node."""
        return self.b if node is self.a else self.a

    def create_clone(self, host: Host) -> Host:
        """Return a stopped machine with the same configuration and another address."""
        self._clone_count += 1
        main = self._run_witness if host is self.witness else self._run_node
        number = self._clone_count
        clone = Host(self.loop, f"clone{number}", f"10.0.1.{number}", self.root, main)
        clone.files, clone.flags = host.files, dict(host.flags)
        if host in self.nodes:
            clone.flags |= {
                "id": host.name,
                "peer_cert": str(self.other(host).files / "pinned.crt"),
            }
        return clone

    # Configuration

    def assign_flags(self, *, primary: Host) -> None:
        """Give one node `--replica` and the other `--primary`, from their next start on."""
        replica = self.other(primary)
        primary.flags.pop("primary", None)
        replica.flags.pop("replica", None)
        primary.flags["replica"], replica.flags["primary"] = self.url(replica), self.url(primary)

    def make_single(self, node: Host) -> None:
        """Give a node the flags of a store without a replica, from its next start on."""
        node.flags |= {"replica": "", "primary": "", "peers": f"{node.address}:{PORT}"}

    def write_file(self, host: Host, name: str, text: str) -> None:
        """Replace one of a host's configuration files atomically."""
        (host.files / "new").write_text(text, "utf-8")
        (host.files / "new").replace(host.files / name)

    def write_tokens(self, node: Host, roles: Mapping[str, str]) -> None:
        """Replace a node's tokens file with the admin token and the given tokens and roles."""
        entries = [
            {"name": name, "roles": [role], "sha256": hashlib.sha256(name.encode()).hexdigest()}
            for name, role in {ADMIN_TOKEN: "admin", **roles}.items()
        ]
        self.write_file(node, "tokens.json", json.dumps(entries))

    def create_certificate(self, host: Host, *, is_pinned: bool = True) -> Path:
        """Create a certificate, and add it to the file with which the others pin this host."""
        certificate, pinned = host.files / "new.crt", host.files / "pinned.crt"
        make_certificate(certificate, certificate.with_suffix(".key"), (host.address,))
        if is_pinned:
            previous = pinned.read_text("ascii") if pinned.exists() else ""
            self.write_file(host, pinned.name, previous + certificate.read_text("ascii"))
        return certificate

    def install_certificate(self, host: Host, certificate: Path) -> None:
        """Make a host present a certificate from `create_certificate`."""
        for suffix in (".key", ".crt"):
            certificate.with_suffix(suffix).replace(host.files / f"node{suffix}")

    def freeze_cluster_time(self) -> ManualClocks:
        """Let TTLs elapse only when the caller moves the result. Call this before `start`."""
        clocks = ManualClocks()
        create_clock = functools.partial(ClusterClock, host=clocks)
        self._stack.enter_context(mock.patch("secure_store.node.node.ClusterClock", create_clock))
        return clocks

    # Processes

    def _flags(self, host: Host, **defaults: object) -> list[str]:
        flags = {
            "addr": f"{host.address}:{PORT}",
            "data_dir": host.directory,
            "cert": host.files / "node.crt",
            "key": host.files / "node.key",
            **defaults,
            **host.flags,
        }
        return [f"--{name}={value}" for name, value in flags.items() if value]

    async def _run_node(self, node: Host) -> int:
        flags = self._flags(
            node,
            id=node.name,
            peer_cert=self.other(node).files / "pinned.crt",
            master_key_file=node.files / "master.key",
            tokens_file=node.files / "tokens.json",
            policies_file=node.files / "policies.json",
        )
        settings = config.parse(flags, {})
        with self._recording_refusal(node):
            return await server.serve(settings, node.bind(PORT), self._stack)
        return 2

    async def _run_witness(self, host: Host) -> int:
        pins = [f"--peer_cert={node.files / 'pinned.crt'}" for node in self.nodes]
        settings = config.parse_witness([*self._flags(host), *pins], {})
        with self._recording_refusal(host):
            return await witness_server.serve(settings, host.bind(PORT), None, self._stack)
        return 2

    @contextmanager
    def _recording_refusal(self, host: Host) -> Iterator[None]:
        host.refusal = ""
        try:
            yield
        except config.ConfigError as error:
            if not self.expects_refusals:
                raise
            host.refusal = str(error)
            self.note(f"{host} refuses to start: {error}")

    async def start(self) -> Host:
        """Start the machines that are down. Return the primary once the pair is ready."""
        for host in reversed(self.hosts):
            host.start()
        return await self.until_ready()

    async def stop(self, *hosts: Host) -> None:
        """Send SIGTERM, and wait until the processes have exited with code 0."""
        for host in hosts:
            host.terminate()
        for host in hosts:
            await self.until_stopped(host)
            assert not any(host.exit_codes), f"{host} has halted"

    def run_command(self, node: Host, *arguments: str) -> CompletedProcess[str]:
        """Run an offline command, such as `doctor`, on a node's data directory."""
        flags = f"--id={node.name}", f"--data_dir={node.directory}", "--master_key_file=master.key"
        return run_command(node.files, *arguments, *flags)

    def audit_entries(self, node: Host) -> list[dict[str, Any]]:
        """Return the complete entries in a node's audit file."""
        lines = (node.directory / "audit" / "audit.log").read_bytes().split(b"\n")
        return [json.loads(line) for line in lines[:-1]]

    def remove_anchors(self, node: Host) -> None:
        """Remove a node's checkpoints of its peer, which is a step of replacing the peer."""
        self.anchors_path(node).unlink(missing_ok=True)

    def anchors_path(self, node: Host) -> Path:
        """Return the file in which a node stores the checkpoints of its peer's audit log."""
        return node.directory / "audit" / f"anchors-{self.other(node).name}.jsonl"

    def partition(self, host: Host, *others: Host) -> None:
        """Silently hold back the traffic between a host and the others, until `net.heal()`."""
        for other in others or self.hosts:
            self.loop.net.blackhole_between(host.name, other.name)

    # Requests

    def client(
        self, urls: list[str] | None = None, token: str = ADMIN_TOKEN, **options: Any
    ) -> SecureClient:
        """Return the shipped client, with both nodes' pinned certificates."""
        trust = Trust(cert=[host.files / "pinned.crt" for host in self.hosts])
        return SecureClient(urls or self.urls, token, tls=trust, **options)

    async def open(
        self,
        host: Host,
        method: str,
        path: str,
        body: object = None,
        headers: Mapping[str, str] | None = None,
        *,
        token: str = ADMIN_TOKEN,
    ) -> aiohttp.ClientResponse:
        """Send a request, and return the response before its body is read."""
        credentials = {"Authorization": f"Bearer {token}", "X-Vault-Token": token}
        return await self._session.request(
            method,
            self.url(host) + path,
            json=body,
            headers={**credentials, **(headers or {})},
            allow_redirects=False,
        )

    async def request(
        self,
        host: Host,
        method: str,
        path: str,
        body: object = None,
        headers: Mapping[str, str] | None = None,
        *,
        token: str = ADMIN_TOKEN,
        timeout_s: float = 5.0,
    ) -> Reply:
        """Send one request, without following a redirect. No partition affects it."""
        try:
            async with (
                asyncio.timeout(timeout_s),
                await self.open(host, method, path, body, headers, token=token) as response,
            ):
                text = await response.text()
        except aiohttp.ClientError, TimeoutError:
            return Reply(0, {}, {})
        is_json = text.startswith(("{", "["))
        return Reply(response.status, json.loads(text) if is_json else {}, response.headers)

    async def get(self, host: Host, path: str, headers: Mapping[str, str] | None = None) -> Reply:
        """Send a GET."""
        return await self.request(host, "GET", path, headers=headers)

    async def read(self, node: Host, key: str) -> Any:
        """Return the value that a node has for a key. The read must succeed."""
        reply = await self.get(node, f"/get?key={key}")
        assert reply.status == 200, (node, key, reply)
        return reply.json["value"]

    async def set(
        self, node: Host, key: str, value: object, headers: Mapping[str, str] | None = None
    ) -> Reply:
        """Send `POST /set`."""
        return await self.request(node, "POST", "/set", {"key": key, "value": value}, headers)

    async def promote(self, node: Host, *, force: bool = False) -> Reply:
        """Send `POST /admin/promote`."""
        return await self.request(node, "POST", "/admin/promote", {"force": force})

    async def status(self, node: Host, timeout_s: float = 0.5) -> dict[str, Any]:
        """Return the body of `GET /status`, or {} if the node does not respond in time."""
        reply = await self.request(node, "GET", "/status", timeout_s=timeout_s)
        return reply.json if reply.status == 200 else {}

    # Waiting

    async def until[T](
        self, condition: Callable[[], Awaitable[T] | T], limit_s: float = WAIT_LIMIT_S
    ) -> T:
        """Poll until `condition` returns a true value, which must happen within `limit_s`."""
        deadline_s = self.loop.time() + limit_s
        while True:
            result = condition()
            value = await result if inspect.isawaitable(result) else result
            assert self.loop.time() <= deadline_s, f"waited for more than {limit_s} s: {condition}"
            if value:
                return value
            await asyncio.sleep(POLL_INTERVAL_S)

    async def until_stopped(self, host: Host) -> None:
        """Wait until a process has exited. A node promises to take at most five seconds."""
        await self.until(lambda: host.process is None, 5)

    async def until_listening(self, host: Host) -> None:
        """Wait until a process accepts connections."""
        await self.until(lambda: (host.address, PORT) in self.loop.net.listening)

    async def until_written(
        self, node: Host, key: str, value: object, limit_s: float = WAIT_LIMIT_S
    ) -> None:
        """Repeat a write at one node until it is acknowledged."""

        async def is_acknowledged() -> bool:
            return (await self.set(node, key, value)).status == 200

        await self.until(is_acknowledged, limit_s)

    async def until_ready(self, limit_s: float = WAIT_LIMIT_S) -> Host:
        """Wait until the replica is in step and a witness would elect it. Return the primary."""
        primary = await self.until(self.find_ready_primary, limit_s)
        assert primary is not None
        return primary

    async def find_ready_primary(self, timeout_s: float = 0.5) -> Host | None:
        """Return the primary if the condition of `until_ready` holds, and otherwise None."""
        statuses = {node: await self.status(node, timeout_s) for node in self.nodes}
        is_ready = all(
            status.get("in_step") and status.get("witness", {}).get("failover_ready", True)
            for status in statuses.values()
        )
        links = {status.get("link"): node for node, status in statuses.items()}
        return links.get("live") if is_ready and "following" in links else None

    # The log

    def note(self, text: str) -> None:
        """Add a line to the log that a failure prints."""
        self._notes.append((self.loop.time(), text))

    def format_log(self) -> list[str]:
        """Return the notes and the messages of all hosts, in order of time."""
        lines = [(time_s, f"--- {text}") for time_s, text in self._notes]
        lines += [(time_s, f"{host}: {text}") for host in self.hosts for time_s, text in host.log]
        return [f"{time_s:.4f} {text}" for time_s, text in sorted(lines, key=itemgetter(0))]

    async def close(self) -> None:
        """Close the connections of `request`."""
        await self._session.close()


def simulate[T](
    root: Path,
    rng: Random,
    script: Callable[[SimulatedPair], Coroutine[Any, Any, T]],
    *,
    has_witness: bool = False,
    replication: str = "",
) -> T:
    """Run `script` in virtual time, with a pair whose machines are not started yet.

    `replication` is the value of both nodes' flag. By default, they do not have it.
    """
    pairs: list[SimulatedPair] = []

    async def main(loop: StreamLoop) -> T:
        pair = SimulatedPair(loop, root, stack, has_witness)
        pairs.append(pair)
        for node in pair.nodes:
            node.flags["replication"] = replication
        stack.enter_context(simulated_hosts(loop, rng, pair.expected_errors))
        try:
            return await script(pair)
        finally:
            await pair.close()

    with ExitStack() as stack:
        try:
            return run_streaming(main, rng)
        except Exception as error:
            for pair in pairs:
                pair.note("failure")
                error.add_note("\n".join(pair.format_log()))
            raise


def simulated(
    *, has_witness: bool = False, is_started: bool = True, replication: str = ""
) -> Callable[[Callable[..., Coroutine[Any, Any, None]]], Callable[..., None]]:
    """Turn a coroutine function into a test. Its first argument receives a `SimulatedPair`."""

    def decorate(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
        @functools.wraps(test)
        def run(tmp_path: Path, **fixtures: Any) -> None:
            async def script(pair: SimulatedPair) -> None:
                if is_started:
                    await pair.start()
                await test(pair, **fixtures)

            simulate(tmp_path, Random(1), script, has_witness=has_witness, replication=replication)

        # pytest reads the names of the fixtures from the signature.
        first, *others = inspect.signature(test).parameters.values()
        vars(run)["__signature__"] = inspect.Signature([first.replace(name="tmp_path"), *others])
        return run

    return decorate
