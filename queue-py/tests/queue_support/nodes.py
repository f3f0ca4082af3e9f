"""Clusters of real queue nodes, and clients that record a history for the checker."""

import asyncio
import random
import sys
from collections.abc import Iterable, Mapping, Sequence, Set
from pathlib import Path
from typing import Any, TypeGuard

import msgspec

import testkit.cluster
from queue_support.http_calls import get
from testkit.checkers import total_queue
from testkit.cluster import Cluster, HttpClient, NodeView, Outcome, Reply, until
from testkit.cluster.waiting import TIMEOUT_SCALE
from testkit.history import History, Operation

MAIN = Path(__file__).resolve().parents[2] / "main.py"
LATER_RELEASE = Path(__file__).with_name("later_release.py")
PROXY_LAUNCHER = Path(testkit.cluster.__file__).with_name("proxy_launcher.py")
DEADLINE_S = 20.0 * TIMEOUT_SCALE
VISIBILITY_MS = 1_000
CLOCK_SLACK_MS = 50
"""Leases use cluster time, which may jump ahead by this much without a notification."""


class BalancedCluster(Cluster):
    """A cluster whose partitions have their preferred owners when `async with` is entered."""

    async def __aenter__(self) -> Cluster:
        await super().__aenter__()
        try:
            await wait_until_balanced(self)
        except BaseException:
            self.close()
            raise
        return self


def queue_cluster(
    root: Path,
    *,
    size: int = 3,
    proxied: bool = False,
    flags: tuple[str, ...] = (),
    main: tuple[str, ...] = (str(MAIN),),
    future_release: Set[int] = frozenset(),
) -> Cluster:
    """Create a cluster of queue nodes.

    Args:
        root: Directory for the nodes' data and logs.
        size: Number of nodes.
        proxied: Whether to route each ordered pair of nodes through a breakable proxy.
        flags: Additional command-line flags for every node.
        main: The arguments with which Python runs a node.
        future_release: Indexes of the nodes that imitate a future release.
    """

    def argv(view: NodeView) -> list[str]:
        return [
            sys.executable,
            *proxy_launcher_args(view),
            *((str(LATER_RELEASE),) if view.index in future_release else main),
            f"--id=node{view.index}",
            f"--addr={view.bind()}",
            f"--peers={','.join(view.real_addresses())}",
            f"--dataDir={view.data_dir}",
            *flags,
        ]

    channels = ("http",) if proxied else ()
    environment = {"CLUSTER_SECRET": ""}
    return BalancedCluster(argv, size, root=root, cwd=root, proxied=channels, env=environment)


def proxy_launcher_args(view: NodeView) -> list[str]:
    """Return the command prefix that routes all peer connections through the proxies, if any.

    This also covers connections to addresses that the node only learns at run time.
    """
    routes = ",".join(
        f"{view.real(n)}={view.dial(n)}" for n in view.others() if view.real(n) != view.dial(n)
    )
    return [str(PROXY_LAUNCHER), routes] if routes else []


def check_history(history: History, stored: Set[str], save_as: Path, label: str) -> None:
    """Assert that no message was lost and that every duplicate delivery has a cause.

    The verdict is printed. A failing history is saved to `save_as`.
    """
    verdict = total_queue.check(
        history, leftovers=stored, causes=total_queue.CAUSES, slack_ms=CLOCK_SLACK_MS
    )
    if not verdict.valid:
        history.save(save_as)
    succeeded = sum(o.status == "ok" for o in history)
    unknown = sum(o.status == "unknown" for o in history)
    print(f"{label}: {succeeded} ok, {unknown} in doubt, {verdict}")
    verdict.require()
    assert succeeded > 50


def has_preferred_owners(partitions: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether each partition in a `/ring` response is led by its first replica."""
    return all(partition["owner"] == partition["replicas"][0] for partition in partitions)


async def wait_until_balanced(cluster: Cluster, token: str | None = None) -> None:
    """Wait until all running nodes agree that every partition has its preferred owner.

    A cluster is ready as soon as every partition has any owner. For several seconds after a start
    or a restart, partitions then move to their preferred owners. An owner that a test has looked up
    can change during that time, and a listing can miss the queues of a moving partition.
    """
    headers = {"Authorization": f"Bearer {token}"} if token else None

    async def is_balanced() -> bool:
        for index in (n for n, node in enumerate(cluster.nodes) if node.running):
            async with cluster.client(index, headers) as client:
                partitions = (await get(client, "/ring")).json["partitions"]
            if not has_preferred_owners(partitions):
                return False
        return True

    await until(is_balanced, "every partition has its preferred owner")


async def owner_of(cluster: Cluster, queue: str, via: int = 0) -> int:
    """Wait until node `via` reports that a queue has its preferred owner, and return its index.

    Any other owner would soon hand the queue over.
    """
    found: list[int] = []

    async def has_owner() -> bool:
        async with cluster.client(via) as client:
            reply = await client.get(f"/ring?queue={queue}")
        assert isinstance(reply, Reply), reply
        [partition] = reply.json["partitions"]
        if partition["owner"] == partition["replicas"][0]:
            found.append([view.bind() for view in cluster.views].index(partition["owner"]))
        return bool(found)

    await until(has_owner, f"{queue} has its preferred owner")
    return found[-1]


def is_stored(outcome: Outcome) -> TypeGuard[Reply]:
    """Return whether a produce succeeded, either with 201 or as a duplicate with 200."""
    return isinstance(outcome, Reply) and outcome.status in (200, 201)


class Recorder:
    """A client that records its operations in a history. `target` is the node that it uses."""

    def __init__(self, cluster: Cluster, history: History, name: str, target: int) -> None:
        self.cluster = cluster
        self.history = history
        self.name = name
        self.target = target
        self._client: HttpClient | None = None
        self._client_target = -1

    async def _request(self, method: str, path: str, body: object = None) -> Outcome:
        if self._client is None or self._client_target != self.target:
            if self._client is not None:
                self._client.close()
            self._client = self.cluster.client(self.target)
            self._client_target = self.target
        if method == "GET":
            return await self._client.get(path)
        return await self._client.post(path, body)

    def _record(
        self, operation: Operation, outcome: Outcome, result: object, facts: Mapping[str, bool]
    ) -> None:
        info = {**facts, "answer": str(outcome)[:200]}
        if isinstance(outcome, Reply) and outcome.status in (200, 201, 204):
            self.history.ok(operation, result, info)
        elif outcome.definite:
            self.history.fail(operation, info=info)
        else:
            self.history.unknown(operation, info=info)

    async def produce(
        self, queue: str, body: str, *, dedupe: bool = False, retry: bool = False
    ) -> Outcome:
        """Produce a message.

        With `dedupe`, the message has a deduplication ID. `retry` means that an earlier attempt had
        an unknown outcome.
        """
        operation = self.history.invoke(self.name, "produce", queue, body)
        message = {"queue": queue, "body": body}
        if dedupe:
            message["dedupe_id"] = body
        outcome = await self._request("POST", "/produce", message)
        result = outcome.json["id"] if is_stored(outcome) else None
        self._record(operation, outcome, result, {"dedupe": dedupe, "retry": retry})
        return outcome

    async def consume(
        self, queue: str, limit: int = 10, wait_ms: int = 0, visibility_ms: int = 30_000
    ) -> list[dict[str, object]]:
        operation = self.history.invoke(
            self.name, "consume", queue, {"visibility_ms": visibility_ms}
        )
        path = f"/consume?queue={queue}&max={limit}&wait_ms={wait_ms}"
        path += f"&visibility_ms={visibility_ms}"
        outcome = await self._request("GET", path)
        messages = []
        if isinstance(outcome, Reply) and outcome.status == 200:
            messages = outcome.json["messages"]
        self._record(operation, outcome, messages, {})
        return messages

    async def ack(self, queue: str, message: dict[str, object]) -> bool:
        operation = self.history.invoke(self.name, "ack", queue, message["id"])
        body = {"message_id": message["id"], "receipt": message["receipt"]}
        outcome = await self._request("POST", "/ack", body)
        self._record(operation, outcome, None, {})
        return isinstance(outcome, Reply) and outcome.status == 200

    def close(self) -> None:
        if self._client is not None:
            self._client.close()


async def lease_ready_ids(cluster: Cluster, queue: str, via: int = 0) -> set[str]:
    """Lease all ready messages in a queue, and return their IDs."""
    ids: set[str] = set()

    async def lease_more() -> bool:
        """Lease the next messages, and return whether the queue has none left."""
        async with cluster.client(via) as client:
            reply = await get(client, f"/consume?queue={queue}&max=1000")
        # After a fault, a node can be ready while a partition is still electing its owner.
        assert reply.status in (200, 204, 503), reply
        if reply.status == 200:
            ids.update(message["id"] for message in reply.json["messages"])
        return reply.status == 204

    await until(lease_more, f"{queue} has no ready messages")
    return ids


async def configure(cluster: Cluster, queue: str) -> None:
    """Give a queue short leases, and disable dead-lettering, which would change message IDs."""
    settings = msgspec.json.encode({"visibility_ms": VISIBILITY_MS, "max_deliveries": None})

    async def is_configured() -> bool:
        async with cluster.client(0) as client:
            reply = await client.request("PUT", f"/queues/{queue}", body=settings)
        return isinstance(reply, Reply) and reply.status == 200

    await until(is_configured, f"{queue} is configured")


async def producer(
    cluster: Cluster,
    history: History,
    number: int,
    stop: asyncio.Event,
    queues: Sequence[str],
    nodes: Sequence[int],
) -> None:
    """Produce numbered messages through random nodes until `stop` is set.

    A produce with an unknown outcome is usually retried. If it has a deduplication ID, only one
    copy may be stored.
    """
    recorder = Recorder(cluster, history, f"p{number}", number)
    rng = random.Random(number)
    count = 0
    while not stop.is_set():
        queue, dedupe = rng.choice(queues), rng.random() < 0.5
        retry = False
        while not stop.is_set() or not retry:
            recorder.target = rng.choice(nodes)
            outcome = await recorder.produce(queue, f"{number}/{count}", dedupe=dedupe, retry=retry)
            retry = retry or not outcome.definite
            if is_stored(outcome) or not retry or rng.random() < 0.3:
                break
            await asyncio.sleep(0.05)
        count += 1
        await asyncio.sleep(rng.uniform(0, 0.04))
    recorder.close()


async def consumer(
    cluster: Cluster,
    history: History,
    number: int,
    stop: asyncio.Event,
    queues: Sequence[str],
    nodes: Sequence[int],
) -> None:
    """Consume through random nodes until `stop` is set, and ack 90% of the messages."""
    recorder = Recorder(cluster, history, f"c{number}", number)
    rng = random.Random(100 + number)
    while not stop.is_set():
        recorder.target = rng.choice(nodes)
        queue = rng.choice(queues)
        for message in await recorder.consume(
            queue, 5, wait_ms=rng.choice((0, 200)), visibility_ms=VISIBILITY_MS
        ):
            if rng.random() < 0.9:
                await recorder.ack(queue, message)
        await asyncio.sleep(rng.uniform(0, 0.04))
    recorder.close()


async def drain(cluster: Cluster, queues: Sequence[str], via: int = 0) -> set[str]:
    """Wait until all leases have expired, and return the IDs of the remaining messages."""
    ids: set[str] = set()
    for queue in queues:

        async def has_no_leases(queue: str = queue) -> bool:
            async with cluster.client(via) as client:
                reply = await client.get(f"/queues/{queue}")
            return isinstance(reply, Reply) and reply.status == 200 and not reply.json["in_flight"]

        await until(has_no_leases, f"{queue} has no messages in flight")
        ids |= await lease_ready_ids(cluster, queue, via)
    return ids
