"""Helpers for tests that run real node processes, with a proxy on each peer connection."""

import itertools
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any

from testkit.cluster import Cluster, HttpClient, NodeView, Reply, waiting
from testkit.cluster.http import Outcome
from testkit.history import History, Operation

MAIN = Path(__file__).resolve().parents[2] / "main.py"
LEASE_MS = 500
# For tests in which no lease may expire. With `LEASE_MS`, a node that stalls for half a second
# caches no copy, and its peers can reject requests for lack of a majority.
LONG_LEASE = "--lease_ms=5000"
_key_numbers = itertools.count()


def argv(*extra: str) -> Callable[[NodeView], list[str]]:
    """Return a function that builds a node's command line, with `extra` flags appended."""

    def command(view: NodeView) -> list[str]:
        members = [f"http://{view.real(peer)}" for peer in view.others()]
        if view.index == 2:  # One node lists itself as a peer, which must be ignored.
            members.insert(1, f"http://{view.bind()}")
        dials = [
            f"--dial=http://{view.real(peer)}=http://{view.dial(peer)}" for peer in view.others()
        ]
        flags = [
            f"--addr={view.bind()}",
            f"--peers={','.join(members) or view.bind()}",
            "--capacity=10",
            f"--id=node{'ABCD'[view.index]}",
            f"--data_dir={view.data_dir}",
            f"--lease_ms={LEASE_MS}",
        ]
        return [sys.executable, str(MAIN), *flags, *dials, *extra]

    return command


until = partial(waiting.until, timeout_s=60)


async def wait_connected(cluster: Cluster) -> None:
    """Wait until every node is connected to all others."""

    async def is_connected(index: int) -> bool:
        async with cluster.client(index) as client:
            reply = await client.get("/status")
            peers = reply.json["peers_connected"] if isinstance(reply, Reply) else ()
            return len(peers) == cluster.size - 1

    for index in range(cluster.size):
        await until(lambda i=index: is_connected(i), f"node {index} is connected to all peers")


class Recorder:
    """A recorder of client requests and responses for the linearizability checker."""

    def __init__(self) -> None:
        self.history = History()
        self.unknown = Counter[str]()  # Writes with an unknown outcome, by key.
        self._value = 0

    def fresh_value(self) -> int:
        """Return a value that has not been written before."""
        self._value += 1
        return self._value

    async def read(
        self, client: HttpClient, client_id: str, key: str, timeout_s: float = 8.0
    ) -> Reply | None:
        """Read `key` and record the result. Return the reply, or None if there was none."""
        call = self.history.invoke(client_id, "read", key)
        reply = await client.get(f"/read?key={key}", timeout_s=timeout_s)
        match reply:
            case Reply(status=200):
                result = {"value": reply.json["value"], "version": reply.json["version"]}
                self.history.ok(call, result)
            case Reply(status=404):
                self.history.ok(call, None)
            case _:
                self.history.fail(call)
        return reply if isinstance(reply, Reply) else None

    async def write(
        self, client: HttpClient, client_id: str, key: str, timeout_s: float = 8.0
    ) -> Reply | None:
        """Write a fresh value and record the result.

        Return the reply, or None if there was none.
        """
        body = {"key": key, "value": self.fresh_value()}
        call = self.begin(client_id, "/write", body)
        reply = await client.post("/write", body, timeout_s=timeout_s)
        self.end(call, reply, definite=reply.definite)
        return reply if isinstance(reply, Reply) else None

    def begin(self, client_id: str, path: str, body: dict[str, Any]) -> Operation:
        """Record the start of a write."""
        key, kind = body["key"], path.removeprefix("/")
        match kind:
            case "write":
                return self.history.invoke(client_id, kind, key, body["value"])
            case "incr":
                return self.history.invoke(client_id, kind, key, body["by"])
            case "cas":
                argument = {name: body[name] for name in ("expected_version", "value")}
                return self.history.invoke(client_id, kind, key, argument)
            case _:
                return self.history.invoke(client_id, kind, key)

    def end(self, call: Operation, reply: Outcome, *, definite: bool) -> None:
        """Record the result of a write. `definite` means that a failure had no effect."""
        match reply:
            case Reply(status=200) if call.kind == "incr":
                result = {"value": reply.json["value"], "version": reply.json["version"]}
                self.history.ok(call, result)
            case Reply(status=200):
                self.history.ok(call, reply.json.get("version"))
            case Reply(status=409) if call.kind == "cas":
                self.history.ok(call, False)
            case _ if definite:
                self.history.fail(call)
            case _:
                self.history.unknown(call)
                self.unknown[call.key] += 1


async def get_json(cluster: Cluster, index: int, path: str) -> Any:
    """Return the body of a successful GET request to node `index`, or None."""
    async with cluster.client(index) as client:
        reply = await client.get(path)
    return reply.json if isinstance(reply, Reply) and reply.status == 200 else None


async def home_of(cluster: Cluster, key: str) -> int:
    """Return the index of the node that is the home of `key`."""
    entry = await get_json(cluster, 0, f"/directory?key={key}")
    assert entry is not None, f"node 0 did not report the home of {key}"
    return "ABC".index(entry["home"][-1])


async def key_at(cluster: Cluster, home: int) -> str:
    """Return an unused key whose home is node `home`."""
    while True:
        key = f"key{next(_key_numbers)}"
        if await home_of(cluster, key) == home:
            return key


async def wait_for_backups(
    cluster: Cluster, state: str = "in_sync", nodes: Iterable[int] | None = None
) -> None:
    """Wait until `nodes` (by default all) report `state` for backups, and only they are homes.

    The nodes must report the same view, because a node that has not yet noticed a peer's restart
    still describes the earlier one.
    """
    indexes = list(range(cluster.size) if nodes is None else nodes)

    def has_state(body: Any) -> bool:
        return (
            body is not None
            and body["backups"]["state"] == state
            and sum(member["serving"] for member in body["members"]) == len(indexes)
        )

    async def all_agree() -> bool:
        bodies = [await get_json(cluster, index, "/members") for index in indexes]
        return all(map(has_state, bodies)) and len({b["backups"]["view"] for b in bodies}) == 1

    await until(all_agree, f"the nodes {indexes} report that backups are {state}")


async def wait_in_sync(cluster: Cluster) -> None:
    """Wait until all nodes are connected and serve the same view, in which backups are in sync.

    Readiness is not enough. A node that became ready first can still be switching to the view that
    includes the last node, and `/directory` fails for its keys in the meantime.
    """
    await wait_connected(cluster)
    await wait_for_backups(cluster)
