"""The last stage of each lab: real nodes run the student's code and serve the README's requests."""

import asyncio
import json
import re
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

from testkit.cluster import Cluster, Reply, until
from testkit.cluster.waiting import TIMEOUT_SCALE
from testkit.fixtures.services import LAYOUTS, TOKEN
from testkit.labs.catalog import Lab
from testkit.labs.checks import require
from testkit.labs.limits import SLOW_MACHINE_ADVICE, CheckTimeout
from testkit.sim.loading import ROOT
from testkit.visualize import Recording

RULE: Final = "Real nodes that run your code start, and respond correctly to HTTP requests."
TIMEOUT_S: Final = 40.0 * TIMEOUT_SCALE
USER_TOKEN: Final = "token-user-ABC"
# testkit.cluster reports an expired deadline as an AssertionError, with one of these phrases.
_DEADLINE_MESSAGE: Final = re.compile(r"timed out after [\d.]+ s|within [\d.]+ s")


class _Session:
    """A client that records each request and checks its response."""

    def __init__(self, cluster: Cluster, names: tuple[str, ...], recording: Recording) -> None:
        self.cluster = cluster
        self._names = names
        self._recording = recording

    async def send(self, node: int, path: str, body: object = None, token: str = "") -> Reply:
        """Send a GET, or a POST with `body`. Follow redirects, and retry during an election."""

        async def attempt() -> Reply | None:
            nonlocal node
            headers = {"Authorization": f"Bearer {token}"} if token else None
            async with self.cluster.client(node, headers) as client:
                reply = await (
                    client.get(path, timeout_s=TIMEOUT_S)
                    if body is None
                    else client.post(path, body, timeout_s=TIMEOUT_S)
                )
            if not isinstance(reply, Reply):
                error_type = TimeoutError if reply.kind == "timeout" else ConnectionError
                raise error_type(f"{self._names[node]} did not respond to {path}: {reply.reason}")
            self._recording.note(f"{self._names[node]} responds: {reply.status} {reply.text}")
            self._recording.frame(
                f"GET {path}" if body is None else f"POST {path} {json.dumps(body)}",
                {
                    name: {"address": url}
                    for name, url in zip(self._names, self.cluster.urls, strict=True)
                },
            )
            if reply.status == 307:
                node = self.cluster.urls.index(reply.json["leader"])
            return None if reply.status in (307, 503) else reply

        return await until(attempt, f"a response to {path}", timeout_s=TIMEOUT_S, poll_s=0.1)


def _expect(reply: Reply, code: int, **fields: object) -> Any:
    """Check the status code and the given fields, and return the body."""
    is_correct = reply.status == code and fields.items() <= reply.json.items()
    require(
        is_correct,
        f"the response is {reply.status} {reply.text}, but must be {code} {json.dumps(fields)}",
    )
    return reply.json


async def _use_locks(session: _Session) -> None:
    async def has_leader() -> bool:
        replies = [await session.send(node, "/status") for node in range(session.cluster.size)]
        return any(reply.json["state"] == "LEADER" for reply in replies)

    async def acquire(client: str, lock: str) -> Reply:
        body = {"lock_name": lock, "lock_type": "exclusive", "client_id": client}
        return await session.send(0, "/acquire", body)

    await until(has_leader, "a leader")
    holds = {"klien-A": "kunci-raft", "klien-B": "kunci-lain"}
    for client, lock in holds.items():
        _expect(await acquire(client, lock), 200, status="acquired")

    async def request_and_release(client: str, lock: str) -> Reply:
        reply = await acquire(client, lock)
        body = {"lock_name": holds[client], "client_id": client, "request_id": client}
        _expect(await session.send(0, "/release", body), 200, status="released")
        return reply

    # Each client requests the other's lock. The later request closes a cycle.
    replies = await asyncio.gather(
        request_and_release("klien-A", "kunci-lain"), request_and_release("klien-B", "kunci-raft")
    )
    grant, rejection = sorted(replies, key=lambda reply: reply.status)
    _expect(rejection, 409, status="deadlock")
    _expect(grant, 200, status="acquired")


async def _use_queue(session: _Session) -> None:
    message = {"queue": "nama-antrean", "body": "isi pesan baru"}
    _expect(await session.send(0, "/produce", message), 201)
    delivery = _expect(await session.send(1, "/consume?queue=nama-antrean"), 200, **message)
    _expect(
        await session.send(1, "/ack", {"message_id": delivery["id"]}), 200, status="acknowledged"
    )


async def _use_cache(session: _Session) -> None:
    # Hits are not checked, because a lease can expire on a busy machine.
    for value in ("Balikpapan", "Samarinda"):
        _expect(await session.send(0, "/write", {"key": "nama-kota", "value": value}), 200)
        for node in (0, 1):
            _expect(await session.send(node, "/read?key=nama-kota"), 200, value=value)
    _expect(await session.send(1, "/metrics"), 200)


async def _use_store(session: _Session) -> None:
    entry = {"key": "kunci1", "value": "berhasil"}
    _expect(await session.send(0, "/get?key=kunci1"), 401)
    _expect(await session.send(0, "/set", {**entry, "value": "gagal"}, USER_TOKEN), 403)
    _expect(await session.send(0, "/set", entry, TOKEN), 200, **entry)
    _expect(await session.send(1, "/get?key=kunci1", token=USER_TOKEN), 200, **entry)


_REQUESTS: Final = {
    "lock": _use_locks,
    "queue": _use_queue,
    "cache": _use_cache,
    "secure": _use_store,
}


async def _run_in(directory: Path, lab: Lab, recording: Recording) -> None:
    layout = LAYOUTS[lab.service]
    command = [sys.executable, str(ROOT / lab.import_root / "main.py")]
    cluster = Cluster(
        lambda view: [*command, *layout.flags(layout.nodes[view.index], view)],
        len(layout.nodes),
        root=directory,
        channels=layout.channels,
        cwd=directory,
        env={"CLUSTER_SECRET": ""},
        scheme=layout.scheme,
    )
    try:
        async with asyncio.timeout(TIMEOUT_S), cluster:
            await _REQUESTS[lab.service](_Session(cluster, layout.nodes, recording))
    except (AssertionError, ConnectionError, TimeoutError) as error:
        for name, node in zip(layout.nodes, cluster.nodes, strict=True):
            for line in node.log.read_text(encoding="utf-8", errors="replace").splitlines()[-15:]:
                recording.note(f"{name}: {line}")
        recording.frame("the last lines of the nodes' logs", {})
        problem = str(error) or f"no result after {TIMEOUT_S:g} s."
        if isinstance(error, TimeoutError) or _DEADLINE_MESSAGE.search(problem.splitlines()[0]):
            raise CheckTimeout(f"{problem}\n{SLOW_MACHINE_ADVICE}") from error
        raise AssertionError(problem) from error


def run(lab: Lab, recording: Recording) -> None:
    """Start the lab's service on free ports and send the requests.

    Raises:
        AssertionError: A node has crashed, or a response is wrong.
        CheckTimeout: A time limit was reached, which can also happen with correct code.
    """
    with tempfile.TemporaryDirectory(prefix="lab-", ignore_cleanup_errors=True) as directory:
        asyncio.run(_run_in(Path(directory), lab, recording))
