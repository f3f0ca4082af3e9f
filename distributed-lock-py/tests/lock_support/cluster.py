"""A launcher for real lock clusters, and a test client that records a history."""

import asyncio
import sys
import time
from pathlib import Path
from typing import Any

from testkit.cluster import Cluster, HttpClient, NodeView, NoReply, Reply, until
from testkit.cluster.waiting import DEFAULT_TIMEOUT_S, TIMEOUT_SCALE
from testkit.history import History

MAIN = Path(__file__).resolve().parents[2] / "src" / "main.py"
DEADLINE_S = 20.0 * TIMEOUT_SCALE
# Most tests assume that the leader changes only after a fault. With the default timeout of 300 ms,
# a short stall of the leader or of a proxy would cause an election too.
ELECTION_TIMEOUT_MS = 1_000
# In classroom mode, delayed messages split the vote in about four of ten elections, and each
# attempt takes several seconds.
CLASSROOM_DEADLINE_S = 4 * DEFAULT_TIMEOUT_S  # `until` applies TIMEOUT_SCALE.


def make_cluster(
    root: Path,
    *,
    size: int = 3,
    proxied: bool = False,
    election_timeout_ms: int = ELECTION_TIMEOUT_MS,
    extra_flags: tuple[str, ...] = (),
    token: str = "",
    open_files: int = 0,
    namespaces: bool = False,
):
    """Create a cluster of real node processes, to be started with `async with`.

    `open_files` limits the file descriptors of each node, and 0 keeps the system's limit. `proxied`
    routes peer traffic through proxies so that tests can partition the network. `token`, if given,
    is sent as the bearer token of every request. `namespaces` gives each node its own network
    namespace, so that faults act on IP packets.
    """
    ulimit_prefix = ["sh", "-c", f'ulimit -n {open_files} && exec "$@"', "sh"] if open_files else []

    def argv(view: NodeView) -> list[str]:
        return [
            *ulimit_prefix,
            sys.executable,
            str(MAIN),
            f"--id=node{view.index + 1}",
            f"--raft_addr={view.bind('raft')}",
            f"--http_addr={view.bind('http')}",
            f"--peers={','.join(view.dial_addresses('raft'))}",
            f"--peer_http_addrs={','.join(view.real_addresses('http'))}",
            f"--data_dir={view.data_dir}",
            f"--election_timeout_ms={election_timeout_ms}",
            *extra_flags,
        ]

    return LockCluster(
        argv,
        size,
        root=root,
        channels=("http", "raft"),
        proxied=("raft",) if proxied else (),
        headers={"Authorization": f"Bearer {token}"} if token else None,
        namespaces=namespaces,
    )


class LockCluster(Cluster):
    """A cluster of lock manager processes."""

    async def status(self, index: int) -> dict[str, Any]:
        """Return a node's `/status`, or an empty dict if it does not respond."""
        async with self.client(index) as client:
            match await client.get("/status", timeout_s=1.0):
                case Reply(status=200) as reply:
                    return reply.json
        return {}

    async def leader(
        self, among: tuple[int, ...] | None = None, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> int:
        """Wait for a leader, and return the index of the one with the highest term.

        `among` restricts the search to the given nodes.
        """
        indices = among if among is not None else tuple(range(self.size))

        async def find_leader() -> tuple[int, int] | None:
            statuses = [(i, await self.status(i)) for i in indices]
            leaders = [
                (status["term"], i) for i, status in statuses if status.get("state") == "LEADER"
            ]
            return max(leaders, default=None)

        _, index = await until(find_leader, "a leader", timeout_s=timeout_s)
        return index

    async def request(self, index: int, path: str, body: dict[str, Any] | None = None) -> Reply:
        """Send one request to one node, and assert that it responds."""
        async with self.client(index) as client:
            if body is None:
                reply = await client.get(path, timeout_s=DEADLINE_S)
            else:
                # A waiting acquire would leave its queue if this client timed out first.
                wait_s = max(0, body.get("wait_ms", 0)) / 1000
                reply = await client.post(path, body, timeout_s=DEADLINE_S + wait_s)
        assert isinstance(reply, Reply), reply
        return reply


class RecordingClient:
    """A client that finds the leader, retries with the same request ID and records a history.

    Retries are idempotent, so an outcome is unknown only if the deadline passes.
    """

    def __init__(
        self,
        cluster: LockCluster,
        name: str,
        history: History,
        headers: dict[str, str] | None = None,
    ) -> None:
        self.cluster = cluster
        self.name = name
        self.history = history
        self._clients = [cluster.client(i, headers) for i in range(cluster.size)]
        self._node_index = 0
        self._request_count = 0

    async def acquire(
        self,
        lock: str,
        *,
        wait_ms: int = 10_000,
        ttl_ms: int | None = None,
        lock_type: str = "exclusive",
    ) -> int | None:
        """Return the fencing token, or `None` if the acquire failed or its outcome is unknown."""
        body: dict[str, Any] = {"lock_name": lock, "lock_type": lock_type, "wait_ms": wait_ms}
        argument: dict[str, Any] = {"type": lock_type}
        if ttl_ms is not None:
            body["ttl_ms"] = argument["ttl_ms"] = ttl_ms
        operation = self.history.invoke(self.name, "acquire", lock, argument)
        reply = await self._send_with_retries("/acquire", body)
        if reply is None:
            self.history.unknown(operation)
            return None
        if reply.status != 200:
            self.history.fail(operation, reply.json)
            return None
        self.history.ok(operation, reply.json["fencing_token"])
        return reply.json["fencing_token"]

    async def release(self, lock: str) -> bool:
        """Release a lock, and return whether the release is known to have succeeded."""
        operation = self.history.invoke(self.name, "release", lock)
        reply = await self._send_with_retries("/release", {"lock_name": lock})
        if reply is None:
            self.history.unknown(operation)
            return False
        record = self.history.ok if reply.status == 200 else self.history.fail
        record(operation, reply.json)
        return reply.status == 200

    async def _send_with_retries(self, path: str, body: dict[str, Any]) -> Reply | None:
        """Send a request until it gets a definite response, or return `None` at the deadline."""
        self._request_count += 1
        body = {**body, "client_id": self.name, "request_id": f"r{self._request_count}"}
        deadline = time.monotonic() + DEADLINE_S
        while time.monotonic() < deadline:
            outcome = await self._clients[self._node_index].post(path, body, timeout_s=12.0)
            match outcome:
                case Reply(status=307):
                    self._node_index = self._index_of(outcome.headers["location"])
                case Reply(status=503) | NoReply():
                    self._node_index = (self._node_index + 1) % self.cluster.size
                    await asyncio.sleep(0.02)
                case Reply():
                    return outcome
        return None

    def _index_of(self, location: str) -> int:
        return next(i for i in range(self.cluster.size) if location.startswith(self.cluster.url(i)))

    def close(self) -> None:
        for client in self._clients:
            client.close()


__all__ = ["HttpClient", "LockCluster", "RecordingClient", "make_cluster", "until"]
