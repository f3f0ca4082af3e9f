"""A test that runs the commands of docs/operating.md against the README's cluster.

The nodes start from data directories in the first storage format (see
`unit/storage/test_formats.py`). Those were written at other addresses, so the test also covers all
nodes moving at once.
"""

from __future__ import annotations

import re
import shlex
import shutil
import sys
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec
import pytest

from lock_support.cluster import MAIN, until
from testkit.cluster import HttpClient, NodeProcess, NoReply, Reply
from testkit.cluster.ports import Reservation

pytestmark = [pytest.mark.cluster, pytest.mark.full]

FOLDER = Path(__file__).resolve().parents[2]
FIXTURE = FOLDER / "tests" / "fixtures" / "first-format.zip"
_ADDRESS = re.compile(r"127\.0\.0\.1:[78]0\d\d\b")  # Real test ports have five digits.


def commands(page: Path) -> Iterator[tuple[str, str, str]]:
    """Yield `(heading, command, expected output)` for each command on a page."""
    heading, lines = "", [*page.read_text(encoding="utf-8").splitlines(), ""]
    for line, after in pairwise(lines):
        if line.startswith("## "):
            heading = line[3:]
        elif line.startswith(("curl ", "python main.py ")):
            yield heading, line, after[4:] if after.startswith("#   ") else ""


class Machines:
    """A set of nodes, with the addresses in the manuals mapped to free ports."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.nodes: dict[str, NodeProcess] = {}
        self._ports: dict[str, Reservation] = {}

    def real(self, text: str) -> str:
        """Replace the manual's addresses in `text` with the real ones."""

        def port(match: re.Match[str]) -> str:
            if match[0] not in self._ports:
                self._ports[match[0]] = Reservation()
            return self._ports[match[0]].address

        return _ADDRESS.sub(port, text)

    def start(self, command: str) -> None:
        _, _, *flags = shlex.split(self.real(command))
        name = next(flag.partition("=")[2] for flag in flags if flag.startswith("--id="))
        log = self.root / f"{name}.log"
        argv = [sys.executable, str(MAIN), *flags]
        node = NodeProcess(name, argv, log=log, cwd=self.root, fork=True)
        self.nodes[name] = node
        node.start()

    def lose(self, *names: str) -> None:
        for name in names:
            self.nodes[name].kill()
            shutil.rmtree(self.root / "data" / name)

    async def ask(self, url: str, body: str | None = None) -> Any:
        """Send a request and follow redirects like `curl -L`. Return no response as an error."""
        url = self.real(url)
        while True:
            host, _, path = url.removeprefix("http://").partition("/")
            async with HttpClient.from_url(f"http://{host}") as client:
                parsed = None if body is None else msgspec.json.decode(body)
                reply = await (
                    client.get(f"/{path}", timeout_s=5.0)
                    if parsed is None
                    else client.post(f"/{path}", parsed, timeout_s=5.0)
                )
            match reply:
                case Reply(status=307):
                    url = reply.headers["location"]
                case Reply():
                    return reply.json
                case NoReply():
                    return {"error": reply.reason}

    async def play(self, command: str, answer: str) -> None:
        if command.startswith("python"):
            self.start(command)
            return
        words = [word for word in shlex.split(self.real(command)) if word not in ("curl", "-L")]
        url, body = words[0], words[2] if words[1:2] == ["-d"] else None

        async def accepted() -> Any:  # Retry while an earlier change is in progress.
            told = await self.ask(url, body)
            return None if "error" in told else told

        assert await until(accepted) == msgspec.json.decode(answer), command

    def close(self) -> None:
        for node in self.nodes.values():
            node.kill()
        for reservation in self._ports.values():
            reservation.release()


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    shutil.unpack_archive(FIXTURE, tmp_path / "data")
    machines = Machines(tmp_path)
    yield machines
    machines.close()


async def test_the_manual_keeps_the_cluster_and_its_locks_alive(machines: Machines) -> None:
    first = "http://127.0.0.1:8000"
    usual = {f"node{i}": line for i, (_, line, _) in enumerate(starts(), 1)}
    manual: dict[str, list[tuple[str, str]]] = {}
    for heading, command, answer in commands(FOLDER / "docs" / "operating.md"):
        manual.setdefault(heading, []).append((command, answer))

    async def members() -> dict[str, dict[str, Any]]:
        """Return the members from the leader's status, by name."""
        status = await machines.ask(f"{first}/status")
        leader = status.get("leader")
        seen = await machines.ask(f"{leader}/status") if leader else status
        return {peer["id"]: peer for peer in seen.get("peers", [])}

    async def full_member(name: str, http_addr: str = "") -> bool:
        peer = (await members()).get(name, {})
        at = machines.real(http_addr) in ("", peer.get("http_addr"))
        return bool(at and peer["voter"] and peer["connected"] and peer.get("match_index", 1))

    async def tokens() -> dict[str, list[int]] | None:
        found = (await machines.ask(f"{first}/locks")).get("locks")
        if found is None:
            return None
        return {one["lock_name"]: [h["fencing_token"] for h in one["holders"]] for one in found}

    for command in usual.values():
        machines.start(command)
    await machines.nodes["node1"].wait_url(machines.real(f"{first}/readyz"))
    kept = await until(tokens)
    assert kept["exclusive"] == [1]
    assert kept["leased-after"] == [22]

    assert await machines.nodes["node2"].terminate() == 0
    for command, answer in manual.pop("A node moves"):
        usual["node2"] = command
        await machines.play(command, answer)
    await until(lambda: full_member("node2", "127.0.0.1:8011"))

    machines.lose("node3")
    machines.start(usual["node3"])
    await until(lambda: "its disk was lost" in machines.nodes["node3"].output())
    replace = manual.pop("A disk is lost, or a machine is replaced")
    for command, answer in replace:
        await machines.play(command, answer)
    await until(lambda: full_member("node3"))

    for command, answer in (*manual.pop("Add a node"), *manual.pop("Remove a node")):
        if '"remove"' in command:
            await until(lambda: full_member("node4"))
        await machines.play(command, answer)
    assert await machines.nodes["node4"].wait() == 0
    assert await until(tokens) == kept

    machines.lose("node2", "node3")
    machines.start(usual["node2"])
    machines.start(usual["node3"])
    for name, url in (("node2", "http://127.0.0.1:8011"), ("node3", "http://127.0.0.1:8002")):
        await machines.nodes[name].wait_url(machines.real(f"{url}/healthz"))
        await until(lambda name=name: "its disk was lost" in machines.nodes[name].output())
        refused = await machines.ask(f"{url}/acquire", '{"lock_name":"exclusive","client_id":"x"}')
        assert refused["error"] == "No leader"
    for command, answer in manual.pop("A majority is lost"):
        await machines.play(command, answer)
    assert await until(tokens) == kept
    await machines.play(*replace[1])
    await until(lambda: full_member("node3"))
    assert not manual, "these sections of the manual were not run"


def starts() -> list[tuple[str, str, str]]:
    """Return the README's commands that start the three nodes."""
    page = commands(FOLDER / "README.md")
    return [one for one in page if one[1].startswith("python main.py --id")]
