"""The secure store's adapter for `testkit.mistakes`."""

import re
import shutil
import sqlite3
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Set
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory, mkdtemp
from typing import ClassVar

from secure_store.cli.cluster.quorums import fetch_members, find_quorums
from secure_store.config import ConfigError
from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.storage.database.row_tables import TABLES
from secure_store.storage.keyring import Keyring, read_master_key
from secure_store.vendor.nodekit.lifecycle.safe_to_stop import find_obstacles
from store_support.simulated_host import Host, keep_origin
from store_support.simulated_pair import FROM_PRIMARY, Reply, SimulatedPair, simulate
from testkit.mistakes.adapter import Adapter, Layout
from testkit.mistakes.steps import Nodes, Scenario

A, B, WITNESS = range(3)
IGNORED_REPORTS = 2  # How often a node reports a problem before the operator intervenes.
_VALUE = re.compile(rb"value-\d{5}-end")
_READ_ERRORS = (ConfigError, CorruptDataError, sqlite3.Error, ValueError, TypeError, AttributeError)


class StoreAdapter(Adapter):
    """A single node, or a pair with or without a witness."""

    layouts: ClassVar = {
        "single": Layout(1, 1),
        "pair": Layout(2, 2, weight=3),
        "witnessed": Layout(3, 2, witness=WITNESS, weight=4),
    }
    file_patterns = ("store.db*", "store.db", "store.db-wal", "commits", "*.json", "witness*", "*")
    has_independent_files = True
    special_steps = ("promote",)
    keys = tuple(f"key{number}" for number in range(4))

    def __init__(self, scenario: Scenario, pair: SimulatedPair) -> None:
        self.pair = pair
        self._reason_counts = Counter[tuple[Host, str]]()
        self._latest: dict[str, str] = {}  # Each key's last acknowledged value, unless given up.
        self.hosts = pair.hosts[: self.layouts[scenario.layout].size]
        self.nodes = self.hosts[:WITNESS]
        super().__init__(scenario, self.hosts)
        pair.expects_refusals = True
        pair.expected_errors += ["store.db", "audit", "keyring.json", "was deleted or replaced"]
        if scenario.layout == "single":
            pair.make_single(pair.a)
        for host in self.hosts if scenario.is_prepared else ():
            host.flags["require_prepared_dir"] = "true"

    @classmethod
    def simulate(
        cls, scenario: Scenario, root: Path, script: Callable[[Adapter], Awaitable[None]]
    ) -> None:
        async def run(pair: SimulatedPair) -> None:
            await script(cls(scenario, pair))

        simulate(root, Random(scenario.seed), run, has_witness=scenario.layout == "witnessed")

    # Clients

    async def find_unready_reason(self, machine: Host) -> object:
        if machine.process is None:
            return machine.refusal or "stopped"
        reply = await self.pair.get(machine, "/readyz")
        if reply.status != 200:
            return reply.json.get("reason", "no response")
        if machine is self.pair.witness:
            records = machine.directory.glob("witness*.json")
            return "empty" if all(b'"cluster_id":""' in r.read_bytes() for r in records) else None
        # A node stays ready for stale reads and for its intact keys, and warns about the rest.
        pattern = "cannot reach the primary|store.db is damaged"
        return [text for text in reply.json.get("warnings", ()) if re.search(pattern, text)] or None

    async def _request(self, node: Host, method: str, path: str, body: object = None) -> Reply:
        reply = await self.pair.request(node, method, path, body, FROM_PRIMARY)
        if reply.status == 421 and await self.find_unready_reason(node) is None:
            reply = await self.pair.request(self.pair.other(node), method, path, body, FROM_PRIMARY)
        is_damaged = reply.json.get("error") == "Stored data is damaged"
        assert reply.status in (0, 200, 404, 421, 503) or is_damaged, reply
        return reply

    async def write(self, machine: Host, key: str, value: str) -> bool:
        reply = await self._request(machine, "POST", "/set", {"key": key, "value": value})
        if reply.status == 200:
            self._latest[key] = value
        return reply.status == 200

    async def read(self, machine: Host, key: str) -> Collection[str] | None:
        reply = await self._request(machine, "GET", f"/get?key={key}")
        return {200: [reply.json.get("value")], 404: []}.get(reply.status)

    # The store's rules

    def can_bootstrap(self, nodes: Set[int]) -> bool:
        return A in nodes and (self.layout.witness is None or WITNESS in nodes)

    def may_serve(self, nodes: Set[int]) -> bool:
        return bool(nodes - {WITNESS})  # A primary can continue alone.

    def must_serve(self, nodes: Set[int]) -> bool:
        return nodes >= set(range(len(self.nodes)))

    # The operator

    async def prepare(self, machine: Host) -> None:
        member = machine.name if machine in self.nodes else ".witness"
        result = self.pair.run_command(machine, "doctor", f"--prepare={member}")
        assert result.returncode == 0, result

    async def _replace(self, host: Host) -> None:
        """Empty a directory. Its files are kept, because `damaged-N/` may have a last copy."""
        host.kill()
        if paths := list(host.directory.glob("*")):
            moved = Path(mkdtemp(prefix="moved-", dir=host.directory))
            for path in paths:
                path.rename(moved / path.name)
        if self.scenario.is_prepared:
            await self.prepare(host)

    async def apply_remedies(self) -> None:
        for host in self.hosts:
            if "identity.json" in host.refusal:
                (host.directory / "identity.json").unlink(missing_ok=True)
        for node in self.nodes:
            reason, other = str(await self.find_unready_reason(node)), self.pair.other(node)
            reason = re.sub(r"\d+", "", reason)  # The directory's name changes with each start.
            self._reason_counts[node, reason] += 1
            if self._reason_counts[node, reason] <= IGNORED_REPORTS:
                continue
            is_unused = "with an empty one" in reason and not self._find_values(
                node.directory.glob("*.db")
            )
            if (is_unused or "keyring.json" in reason) and self._stores_everything(other):
                await self._replace(node)
            elif "promote --force" in reason and await self._has_everything(other):
                await self.pair.promote(other, force=True)
            elif await self._has_lost_majority(node) and await self._has_everything(node):
                await self.pair.promote(node, force=True)

    async def _has_everything(self, node: Host) -> bool:
        status = await self.pair.status(node)
        is_serving = status.get("directory", {}).get("state") == "serving"
        return is_serving and self._stores_everything(node)

    def _stores_everything(self, node: Host) -> bool:
        return self._find_values(node.directory.glob("store.db")) >= set(self._latest.values())

    async def _has_lost_majority(self, node: Host) -> bool:
        return "promote --force" in str((await self.pair.get(node, "/readyz")).json.get("warnings"))

    async def accept_data_loss(self) -> None:
        best = max(
            self.nodes,
            key=lambda node: sorted(self._find_values(node.directory.glob("store.db")))[::-1],
        )
        best.kill()
        result = self.pair.run_command(best, "doctor", "--accept_data_loss")
        self.pair.note(result.stdout + result.stderr)
        assert result.returncode == 0 or re.search("no readable|keyring|nothing to", result.stderr)
        salvaged = self._find_values(best.directory.glob("store.db"))
        self._latest = {key: value for key, value in self._latest.items() if value in salvaged}
        for host in self.hosts:
            if result.returncode or "keyring.json" in host.refusal:
                await self._replace(host)

    async def is_safe_to_stop(self, machine: Host) -> bool:
        async with self.pair.client() as client:
            members = await fetch_members(client, [self.pair.url(node) for node in self.nodes])
        return not find_obstacles(machine.name, members, find_quorums)

    # Mistakes and files

    def create_clone(self, machine: Host) -> Host:
        return self.pair.create_clone(machine)

    async def apply_special(self, name: str, nodes: Nodes) -> None:
        if primary := await self.pair.find_ready_primary():
            await self.pair.promote(self.pair.other(primary))
            await self.pair.until_ready()

    async def undo_special(self, name: str, nodes: Nodes) -> bool:
        return True

    def keep_inodes(self, original: Path, copy: Path) -> None:
        keep_origin(original, copy)

    def find_values(self, directory: Path) -> set[str]:
        return self._find_values(directory.rglob("*.db"))

    def _find_values(self, databases: Iterable[Path]) -> set[str]:
        values: set[str] = set()
        for path in databases:
            for node in self.nodes if path.with_name("keyring.json").exists() else ():
                with suppress(*_READ_ERRORS):
                    master_key = read_master_key(node.files / "master.key")
                    keyring = Keyring.open_or_create(path.with_name("keyring.json"), master_key)
                    values |= _decrypt_values(path, keyring)
        return values


def _decrypt_values(path: Path, keyring: Keyring) -> set[str]:
    """Return the values in the readable rows of a database, which stays unchanged."""
    values: set[str] = set()
    with TemporaryDirectory() as directory:
        for source in filter(Path.exists, (path, Path(f"{path}-wal"))):
            shutil.copy(source, directory)
        with closing(sqlite3.connect(Path(directory, path.name))) as database:
            database.execute("PRAGMA synchronous = OFF")
            for table in (table for table in TABLES if table.name in ("log", "vals")):
                with suppress(*_READ_ERRORS):
                    for *identity, sealed in database.execute(table.scan_sql, (0,)):
                        with suppress(*_READ_ERRORS):
                            text = keyring.decrypt(table.aad(*identity), sealed)
                            values.update(map(bytes.decode, _VALUE.findall(text)))
    return values
