"""A test that runs the manuals' operating commands against the README's cluster.

The nodes start from data directories in the first storage format (see
`unit/storage/test_formats.py`). Those directories were written by nodes at other addresses, so the
test also covers changing the addresses of all nodes simultaneously.
"""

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

from lock_support.cluster import ELECTION_TIMEOUT_MS, MAIN
from lock_support.command_line import Result, lock_manager
from testkit.cluster import HttpClient, NodeProcess, NoReply, Reply, until
from testkit.cluster.ports import Reservation

pytestmark = [pytest.mark.cluster, pytest.mark.full]

SERVICE_DIR = Path(__file__).resolve().parents[2]
FIXTURE = SERVICE_DIR / "tests" / "fixtures" / "first-format.zip"
# The sections that this test runs. The tests in `scripts` and `deploy` run the pages' other blocks.
SECTIONS_BY_PAGE = {
    "docs/backups.md": ("Back up", "Restore"),
    "docs/data-directories.md": ("Recover a lock manager", "Raise the fencing tokens"),
    "docs/members.md": ("List the members", "Choose the lock manager's leader"),
    "distributed-lock-py/docs/two-ports.md": (
        "Move a node with two ports",
        "Add a node before it runs",
    ),
}
# The manuals' addresses. Real test ports have five digits.
_ADDRESS = re.compile(r"127\.0\.0\.1:[78]0\d\d\b")


def parse_commands(page: Path) -> Iterator[tuple[str, str, str]]:
    """Yield `(heading, command, expected output)` for each command on a page."""
    heading, lines = "", [*page.read_text(encoding="utf-8").splitlines(), ""]
    for line, next_line in pairwise(lines):
        if line.startswith(("## ", "### ")):
            heading = line.lstrip("# ")
        elif line.startswith(("lock-manager ", "python main.py ")):
            yield heading, line, next_line[4:] if next_line.startswith("#   ") else ""


class DocsCluster:
    """A set of nodes, with the addresses in the manuals mapped to free ports."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.nodes: dict[str, NodeProcess] = {}
        self._ports: dict[str, Reservation] = {}

    def rewrite(self, text: str) -> str:
        """Replace the manual's addresses in `text` with the real ones."""

        def real_address(match: re.Match[str]) -> str:
            if match[0] not in self._ports:
                self._ports[match[0]] = Reservation()
            return self._ports[match[0]].address

        return _ADDRESS.sub(real_address, text)

    def start(self, command: str) -> None:
        _, _, *flags = shlex.split(self.rewrite(command))
        name = next(flag.partition("=")[2] for flag in flags if flag.startswith("--id="))
        log = self.root / f"{name}.log"
        argv = [sys.executable, str(MAIN), *flags, f"--election_timeout_ms={ELECTION_TIMEOUT_MS}"]
        node = NodeProcess(name, argv, log=log, cwd=self.root, fork=True)
        self.nodes[name] = node
        node.start()

    def wipe(self, *names: str) -> None:
        """Kill the named nodes and delete their data directories."""
        for name in names:
            self.nodes[name].kill()
            shutil.rmtree(self.root / "data" / name)

    async def request(self, url: str, body: str | None = None) -> Any:
        """Send a request and follow redirects like `curl -L`.

        A connection failure is returned as a body with an `error` field.
        """
        url = self.rewrite(url)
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

    async def run(self, command: str, expected: str) -> None:
        """Start a node, or run a subcommand and compare its output with `expected`."""
        if command.startswith("python"):
            self.start(command)
            return
        command = self.rewrite(command).replace(
            "locks.json", shlex.quote(str(self.root / "backup"))
        )
        urls = [self.rewrite("127.0.0.1:8000")]

        async def try_command() -> Result | None:  # Retry while an earlier change is in progress.
            result = await lock_manager(urls, *shlex.split(command)[1:])
            return None if result.code else result

        output = (await until(try_command)).stdout.replace(str(self.root / "backup"), "locks.json")
        pattern = r"\d+".join(map(re.escape, expected.split("…")))
        assert not expected or re.fullmatch(pattern, output.strip()), (command, output)

    def close(self) -> None:
        for node in self.nodes.values():
            node.kill()
        for reservation in self._ports.values():
            reservation.release()


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[DocsCluster]:
    shutil.unpack_archive(FIXTURE, tmp_path / "data")
    cluster = DocsCluster(tmp_path)
    yield cluster
    cluster.close()


async def test_operating_manual_preserves_cluster_and_locks(cluster: DocsCluster) -> None:
    node1_url = "http://127.0.0.1:8000"
    start_commands = {f"node{i}": line for i, (_, line, _) in enumerate(readme_start_commands(), 1)}
    manual: dict[str, list[tuple[str, str]]] = {}
    for page, sections in SECTIONS_BY_PAGE.items():
        for heading, command, expected in parse_commands(SERVICE_DIR.parent / page):
            if heading in sections:
                manual.setdefault(heading, []).append((command, expected))

    async def members() -> dict[str, dict[str, Any]]:
        """Return the members from the leader's status, by name."""
        status = await cluster.request(f"{node1_url}/status")
        leader = status.get("leader")
        leader_status = await cluster.request(f"{leader}/status") if leader else status
        return {peer["id"]: peer for peer in leader_status.get("peers", [])}

    async def is_caught_up_voter(name: str, http_addr: str = "") -> bool:
        peer = (await members()).get(name)
        if peer is None:
            return False
        address_matches = cluster.rewrite(http_addr) in ("", peer.get("http_addr"))
        return bool(
            address_matches and peer["voter"] and peer["connected"] and peer.get("match_index", 1)
        )

    async def try_listing() -> dict[str, Any] | None:
        body = await cluster.request(f"{node1_url}/locks")
        return None if body.get("locks") is None else body

    async def tokens() -> dict[str, list[int]]:
        """Return the holders' fencing tokens by lock name, from the first successful listing."""
        locks = (await until(try_listing))["locks"]
        return {lock["lock_name"]: [h["fencing_token"] for h in lock["holders"]] for lock in locks}

    for command in start_commands.values():
        cluster.start(command)
    for port, node in enumerate(cluster.nodes.values(), 8000):
        await node.wait_url(cluster.rewrite(f"http://127.0.0.1:{port}/readyz"))
    original_tokens = await tokens()
    assert original_tokens["exclusive"] == [1]
    assert original_tokens["leased-after"] == [22]

    assert await cluster.nodes["node2"].terminate() == 0
    for command, expected in manual.pop("Move a node with two ports"):
        start_commands["node2"] = command
        await cluster.run(command, expected)
    await until(lambda: is_caught_up_voter("node2", "127.0.0.1:8011"))

    cluster.wipe("node3")
    cluster.start(start_commands["node3"])
    await until(lambda: "the repair is complete" in cluster.nodes["node3"].output())
    replace_commands = [
        ("lock-manager members remove node3", "removed node3"),
        (
            "lock-manager members add node3 --raft_addr=127.0.0.1:7002 --http_addr=127.0.0.1:8002",
            "added node3 at position 3",
        ),
    ]
    for command, expected in replace_commands:
        await cluster.run(command, expected)
    await until(lambda: is_caught_up_voter("node3"))

    for command, expected in manual.pop("Add a node before it runs"):
        await cluster.run(command, expected)
    await until(lambda: is_caught_up_voter("node4"))
    await cluster.run("lock-manager members remove node4", "removed node4")
    assert await cluster.nodes["node4"].wait() == 0
    assert await tokens() == original_tokens

    take_backup, restore_backup = manual.pop("Back up") + manual.pop("Restore")
    for command, expected in (
        *manual.pop("List the members"),
        *manual.pop("Choose the lock manager's leader"),
        take_backup,
    ):
        await cluster.run(command, expected)

    cluster.wipe("node2", "node3")
    cluster.start(start_commands["node2"])
    cluster.start(start_commands["node3"])
    for name, url in (("node2", "http://127.0.0.1:8011"), ("node3", "http://127.0.0.1:8002")):
        await cluster.nodes[name].wait_url(cluster.rewrite(f"{url}/healthz"))
        await until(lambda name=name: "its disk was lost" in cluster.nodes[name].output())
        rejected = await cluster.request(
            f"{url}/acquire", '{"lock_name":"exclusive","client_id":"x"}'
        )
        assert rejected["error"] == "No leader"
    for command, expected in manual.pop("Recover a lock manager"):
        await cluster.run(command, expected)
    assert await tokens() == original_tokens
    await cluster.run(*replace_commands[1])
    await until(lambda: is_caught_up_voter("node3"))

    cluster.wipe("node1", "node2", "node3")
    for _, command, _ in readme_start_commands():
        cluster.start(command)
    await cluster.run(*restore_backup)
    for command, expected in manual.pop("Raise the fencing tokens"):
        await cluster.run(command, expected)
    assert await tokens() == original_tokens
    assert not manual, "these sections of the manual were not run"


def readme_start_commands() -> list[tuple[str, str, str]]:
    """Return the `parse_commands` tuples of the README's commands that start the three nodes."""
    commands = parse_commands(SERVICE_DIR / "README.md")
    return [item for item in commands if item[1].startswith("python main.py --id")]
