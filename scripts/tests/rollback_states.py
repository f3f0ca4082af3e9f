"""The data in which the current code can differ from the last release, and checks of it.

`released_states` covers the ordinary kinds of data, whose few writes stay in the logs. The classes
here add snapshots, compacted logs and archives, and everything that the last release never wrote.
**When you change what a node stores, add a write and a check here.**

`write` runs on the current code, and fails unless the nodes have stored the intended files. `check`
runs on any release, and can be repeated. Both need the small limits of `use_small_limits`.
"""

import asyncio
import json
import re
from contextlib import closing
from functools import partial
from hashlib import sha256
from itertools import product
from pathlib import Path
from typing import Any

import boto3
import pytest

from queue_support.sqs_clients import ENVIRONMENT, queue_arn
from scripts.tests.released_states import receive, settle
from scripts.tests.releases import main_file_of, run_python, send
from scripts.tests.sandbox import LONG_TIMEOUTS
from testkit.cluster import Cluster, until
from testkit.fixtures.services import LAYOUTS

MAX_SESSIONS = 20
# Statements that lower the limits for which a node has no flag.
PATCHES = {
    "queue": "from message_queue.storage import compaction\n"
    "compaction.MIN_SNAPSHOT_REPLAY_COST = compaction.SNAPSHOT_SIZE_FACTOR = 0",
    "cache": "from mesi_cache.core.directory import write_sessions\n"
    f"write_sessions.MAX_SESSIONS = {MAX_SESSIONS}",
    "secure": "from secure_store.storage.audit.audit_files import Sink\n"
    "Sink.__init__.__defaults__ = (16 << 10,)  # The size of a segment.",
}
LAUNCHER_TEMPLATE = """import runpy, sys
sys.path.insert(0, {directory!r})
{patch}
runpy.run_path({main_file!r}, run_name=__name__)
"""
# A node that cannot read a file may repair it from its log or its peers, and lose no data.
READ_FAILURE = re.compile(r"^\S+ (ERROR|CRITICAL) |damaged|corrupt|repair|audit_lost|Traceback")


def use_small_limits(service: str, directory: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a main.py for the current code, with which a few writes reach the rare formats."""
    limits = {"LOCK_MANAGER_SNAPSHOT_ENTRIES": "50", "MESSAGE_QUEUE_SEGMENT_BYTES": "65536"}
    for name, value in (LONG_TIMEOUTS | ENVIRONMENT | limits).items():
        monkeypatch.setenv(name, value)
    main_file, launcher = main_file_of(service), directory / "small_limits.py"
    if service not in PATCHES:
        return main_file
    program = LAUNCHER_TEMPLATE.format(
        directory=str(main_file.parent), patch=PATCHES[service], main_file=str(main_file)
    )
    launcher.write_text(program, "utf-8")
    return launcher


def check_no_repairs(cluster: Cluster) -> None:
    """Check that no node has ever set a file aside, or logged a problem with one."""
    assert not list(cluster.root.glob("data*/**/damaged-*"))
    logs = (node.log.read_text("utf-8") for node in cluster.nodes if node.log.exists())
    failures = [line for log in logs for line in log.splitlines() if READ_FAILURE.search(line)]
    assert not failures, "\n".join(failures)


async def read_statuses(cluster: Cluster, service: str) -> list[Any]:
    return [await send(cluster, index, "/status") for index in range(len(LAYOUTS[service].nodes))]


class LockFiles:
    """A Raft snapshot on each node."""

    def __init__(self) -> None:
        self.first_index = 0  # The current code has written each snapshot beyond this index.

    async def has_snapshots(self, cluster: Cluster) -> bool:
        statuses = await read_statuses(cluster, "lock")
        return all(status["snapshot_index"] > self.first_index for status in statuses)

    async def write(self, cluster: Cluster) -> None:
        self.first_index = max(each["last_index"] for each in await read_statuses(cluster, "lock"))
        request = {"lock_name": "snapshot", "client_id": "s"}
        for number in range(1000):
            await send(cluster, 0, "/acquire", request)
            await send(cluster, 0, "/release", {**request, "request_id": f"snapshot {number}"})
            if await self.has_snapshots(cluster):
                return
        pytest.fail("a node has taken no snapshot")

    async def check(self, cluster: Cluster, version: str | None) -> None:
        assert await self.has_snapshots(cluster)


class QueueFiles:
    """Compacted logs with snapshots, a nack's reason, and an SNS message with an empty text."""

    BODIES = tuple(f"kept {number}" for number in range(60))

    def publish_empty_text(self, cluster: Cluster) -> None:
        with closing(boto3.client("sns", endpoint_url=cluster.url(0))) as sns:
            topic = sns.create_topic(Name="texts")["TopicArn"]
            raw = {"RawMessageDelivery": "true"}
            sns.subscribe(
                TopicArn=topic, Protocol="sqs", Endpoint=queue_arn("empty"), Attributes=raw
            )
            sns.publish(TopicArn=topic, MessageStructure="json", Message='{"default": ""}')

    async def write(self, cluster: Cluster) -> None:
        async def add_garbage() -> None:
            await send(cluster, 0, "/produce", {"queue": "purged", "body": "x" * 100_000})

        async def has_compacted() -> bool:
            # The amount of garbage that starts a compaction grows with the live data.
            for _ in range(20):
                await add_garbage()
            await send(cluster, 0, "/queues/purged/messages", method="DELETE")
            counters = [status["storage"] for status in await read_statuses(cluster, "queue")]
            return all(each["compactions"] and each["snapshots"] for each in counters)

        await send(cluster, 0, "/queues/empty", {"visibility_ms": 1000}, method="PUT")
        await asyncio.to_thread(self.publish_empty_text, cluster)
        await send(cluster, 0, "/queues/rejected", {"max_deliveries": 1}, method="PUT")
        await send(cluster, 0, "/produce", {"queue": "rejected", "body": 1, "dedupe_id": "1"})
        message = await receive(cluster, "rejected")
        await settle(cluster, "/nack", message, reason="订单")
        await send(
            cluster, 0, "/queues/chosen", {"max_deliveries": 5, "max_length": 7}, method="PUT"
        )
        # Each segment gets a message that the compaction must move.
        for body in self.BODIES:
            await send(cluster, 0, "/produce", {"queue": "kept", "body": body, "dedupe_id": body})
            await add_garbage()
        await until(has_compacted, "each node to compact its log", timeout_s=60, poll_s=0.2)

    async def peek(self, cluster: Cluster, queue: str) -> Any:
        return (await send(cluster, 0, f"/queues/{queue}/peek?max=100"))["messages"]

    async def check(self, cluster: Cluster, version: str | None) -> None:
        assert tuple(each["body"] for each in await self.peek(cluster, "kept")) == self.BODIES
        assert not await self.peek(cluster, "purged")
        (empty,) = await until(partial(self.peek, cluster, "empty"), "the topic's message")
        assert empty["body"] == ""
        (dead,) = await until(partial(self.peek, cluster, "rejected.dead"), "the dead letter")
        assert (dead["body"], dead["nack_reason"]) == (1, "订单")
        settings = (await send(cluster, 0, "/queues/chosen"))["settings"]
        assert (settings["max_deliveries"], settings["max_length"]) == (5, 7)


class CacheFiles:
    """The row with which a full table of write sessions records that it has dropped outcomes.

    There is also a large value in the table of values, which has row IDs and an index of its keys.
    """

    KEYS = tuple(f"session{number}" for number in range(5 * MAX_SESSIONS))
    LARGE_VALUE = "x" * 200_000

    async def write(self, cluster: Cluster) -> None:
        def has_stored(text: bytes) -> bool:
            files = (path for path in cluster.views[2].data_dir.iterdir() if path.is_file())
            return any(text in path.read_bytes() for path in files)

        for key in self.KEYS:
            await send(cluster, 0, f"/write?write_id={key:x<20}-1", {"key": key, "value": key})
        await send(cluster, 0, "/write", {"key": "large", "value": self.LARGE_VALUE})
        # A node stores the row only when it receives the table from a peer.
        assert await cluster.nodes[2].terminate() == 0
        await send(cluster, 0, "/write", {"key": "missed", "value": 1})
        cluster.start(2)
        await cluster.ready(2)
        has_stored_row = partial(has_stored, b"Too many recent writes")
        await until(has_stored_row, "the row of the dropped outcomes", poll_s=0.2)
        assert has_stored(b"sqlite_autoindex_main_memory_1")

    async def check(self, cluster: Cluster, version: str | None) -> None:
        for number, key in enumerate(self.KEYS):
            assert (await send(cluster, number % 3, f"/read?key={key}"))["value"] == key
        assert (await send(cluster, 0, "/read?key=large"))["value"] == self.LARGE_VALUE


class StoreFiles:
    """An audit entry of 100 kB, and archived audit logs with the number of their last segment.

    There is also a Terraform state that is small, but is stored in chunks because of its depth.

    The store must have no other traffic. If a node starts a new segment while an `audit` command
    of 0.7.0 reads the log, the command reports a gap.
    """

    KEYS = tuple(f"long/{number:x<200}" for number in range(500))
    DEEP_STATE = '{"version": 4, "outputs": ' + "[" * 100 + "]" * 100 + "}"

    async def audit(self, cluster: Cluster, version: str | None, index: int, *flags: str) -> str:
        data_dir = f"--data_dir={cluster.views[index].data_dir}"
        command = (main_file_of("secure", version), "audit", *flags, data_dir)
        return await run_python(*command, cwd=cluster.root, env={})

    async def write(self, cluster: Cluster) -> None:
        async def is_archived(index: int) -> bool:
            # The reads fill a segment on this node, and the write allows it to be archived.
            for _ in range(100):
                await send(cluster, index, f"/get?key={self.KEYS[0]}")
            await send(cluster, index, "/set", {"key": "archive", "value": index})
            await self.audit(cluster, None, index, "archive", f"--to=archive{index}")
            return (cluster.views[index].data_dir / "audit/audit.log.archived").exists()

        # Other entries must follow this one, because 0.7.0 cannot find the end of a log otherwise.
        operations = [{"op": "set", "key": key, "value": 1} for key in self.KEYS]
        await send(cluster, 0, "/txn", {"ops": operations})
        await send(cluster, 0, "/terraform/deep", json.loads(self.DEEP_STATE))
        for index in range(2):
            await until(partial(is_archived, index), "an archived segment", timeout_s=60)

    async def check(self, cluster: Cluster, version: str | None) -> None:
        for index in range(2):
            assert (await send(cluster, index, f"/get?key={self.KEYS[-1]}"))["value"] == 1
            state = await send(cluster, index, "/get?key=terraform/deep")
            assert state["value"] == json.loads(self.DEEP_STATE)
            await self.audit(cluster, version, index, "archive", f"--to=archive{index}")
            for flags in ([], [f"--audit_file=archive{index}/audit.log"]):
                assert "ok: " in await self.audit(cluster, version, index, "verify", *flags)


class StaticDescendants:
    """The credentials of a store's static token, which the current code stores with its ID.

    The nodes need `FLAG`, and `set_secret` writes that file.
    """

    FLAG = "--tokens_file=tokens.json"

    def __init__(self, root: Path) -> None:
        self._file = root / "tokens.json"
        self._tokens: list[str] = []
        self._logins: list[dict[str, str]] = []
        self.set_secret("first")

    def set_secret(self, secret: str) -> None:
        entry = {"name": "ops", "roles": ["admin"], "sha256": sha256(secret.encode()).hexdigest()}
        self._file.write_text(json.dumps([entry]), "utf-8")
        self._headers = {"Authorization": f"Bearer {secret}"}

    async def write(self, cluster: Cluster) -> None:
        admin, path = {"roles": ["admin"]}, f"/approles/web{len(self._logins)}"
        child = (await send(cluster, 0, "/tokens", admin, headers=self._headers))["token"]
        send_as_child = partial(send, cluster, 0, headers={"Authorization": f"Bearer {child}"})
        await send_as_child(path, admin, method="PUT")
        issued = await send_as_child(f"{path}/secret-ids", {})
        self._logins.append({name: issued[name] for name in ("role_id", "secret_id")})
        self._tokens += child, (await send(cluster, 0, "/login", self._logins[-1]))["token"]

    async def check(self, cluster: Cluster, status: int = 200) -> None:
        for login in self._logins:
            await send(cluster, 0, "/login", login, status=status)
        for index, token in product(range(2), self._tokens):
            headers = {"Authorization": f"Bearer {token}"}
            await send(cluster, index, "/tokens", headers=headers, status=status)


FILES = {"lock": LockFiles, "queue": QueueFiles, "cache": CacheFiles, "secure": StoreFiles}
