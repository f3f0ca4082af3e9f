"""A cache node converts the table of values that 0.8.0 has written, and 0.8.0 uses the result.

The node has no peers, so it cannot copy what a conversion has lost.
"""

import signal
import sqlite3
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

from scripts.tests.releases import install, main_file_of, run_python, send
from scripts.tests.rollback_states import LAUNCHER_TEMPLATE, check_no_repairs
from testkit.cluster import Cluster, NodeView
from testkit.cluster.disks import fill_file_system, small_file_system_or_skip

pytestmark = [pytest.mark.cluster, pytest.mark.full]

OLD_VERSION = "0.8.0"
# These exceed SQLite's page cache, so that an unfinished copy has reached the WAL.
VALUES = {f"key{number}": f"{number:x<200000}" for number in range(25)}
KILL = "lambda *_: os.kill(os.getpid(), signal.SIGKILL)"


class Node:
    """A single node that alternates between the releases, and the values that it must have."""

    def __init__(self, cluster: Cluster, data_dir: Path) -> None:
        self.cluster = cluster
        self.data_dir = data_dir
        self.values: dict[str, str] = {}

    async def serve(self, main_file: Path, values: dict[str, str]) -> None:
        """Start the node, check all earlier values, add `values`, and stop the node."""
        install(self.cluster, main_file)
        await self.cluster.start_all()
        for key, value in self.values.items():
            assert (await send(self.cluster, 0, f"/read?key={key}"))["value"] == value
        for key, value in values.items():
            await send(self.cluster, 0, "/write", {"key": key, "value": value})
        self.values |= values
        assert await self.cluster.terminate_all() == [0]

    async def check_doctors(self) -> None:
        """Require that both releases find the directory intact."""
        for version in (OLD_VERSION, None):
            command = (main_file_of("cache", version), "doctor", f"--data_dir={self.data_dir}")
            assert "intact" in await run_python(*command, cwd=self.cluster.root, env={})
        check_no_repairs(self.cluster)

    def patched_main_file(self, statement: str) -> Path:
        """Return a main.py for the current code that runs `statement` first."""
        main_file, launcher = main_file_of("cache"), self.cluster.root / "patched.py"
        imports = "import os, signal\nfrom mesi_cache.storage.database import migrations"
        patch = f"{imports}\n{statement}"
        program = LAUNCHER_TEMPLATE.format(
            directory=str(main_file.parent), patch=patch, main_file=str(main_file)
        )
        launcher.write_text(program, "utf-8")
        return launcher

    def is_converted(self) -> bool:
        """Return whether the stopped node's table has row IDs."""
        query = "SELECT sql FROM sqlite_master WHERE name = 'main_memory'"
        with closing(sqlite3.connect(self.data_dir / "memory.db")) as connection:
            return "WITHOUT ROWID" not in connection.execute(query).fetchone()[0]


@asynccontextmanager
async def node_with_old_data(root: Path, data_dir: Path) -> AsyncIterator[Node]:
    old_main_file = main_file_of("cache", OLD_VERSION)

    def argv(view: NodeView) -> list[str]:
        flags = ["--id=nodeA", f"--addr={view.bind()}", f"--data_dir={data_dir}"]
        return [sys.executable, str(old_main_file), *flags]

    async with Cluster(argv, 1, root=root, cwd=root) as cluster:
        await cluster.terminate_all()
        node = Node(cluster, data_dir)
        await node.serve(old_main_file, VALUES)
        yield node


@pytest.mark.skipif(sys.platform == "win32", reason="needs SIGKILL")
@pytest.mark.parametrize("is_committed", [False, True])
async def test_kill_during_the_conversion_loses_nothing(tmp_path: Path, is_committed: bool) -> None:
    async with node_with_old_data(tmp_path, tmp_path / "data") as node:
        function = "free_space.empty_wal" if is_committed else "schema_checksum"
        install(node.cluster, node.patched_main_file(f"migrations.{function} = {KILL}"))
        node.cluster.start(0)
        assert await node.cluster.nodes[0].wait() == -signal.SIGKILL
        assert (node.data_dir / "memory.db-wal").stat().st_size > 1 << 20
        await node.check_doctors()

        await node.serve(main_file_of("cache", OLD_VERSION), {"key0": "after the kill"})
        assert node.is_converted() == is_committed
        await node.serve(main_file_of("cache"), {"key1": "upgraded"})
        await node.serve(main_file_of("cache", OLD_VERSION), {"key2": "rolled back", "new": "1"})
        assert node.is_converted()
        await node.serve(main_file_of("cache"), {})
        await node.check_doctors()


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    with small_file_system_or_skip(tmp_path / "disk", 40 << 20) as directory:
        yield directory


@pytest.mark.parametrize("fills_during_copy", [False, True])
async def test_full_disk_postpones_the_conversion(
    tmp_path: Path, disk: Path, fills_during_copy: bool
) -> None:
    async with node_with_old_data(tmp_path, disk / "data") as node:
        main_file, filler = main_file_of("cache"), disk / "filler"
        fill_file_system(filler)
        with filler.open("r+b") as file:
            file.truncate(filler.stat().st_size - (4 << 20))
        if fills_during_copy:  # The measurement before the copy reports enough space.
            main_file = node.patched_main_file(
                "migrations.free_space.DiskSpace.transaction_bytes = 1 << 40"
            )
        await node.serve(main_file, {"key0": "short of space"})
        output = node.cluster.nodes[0].log.read_text("utf-8")
        assert ("converting" in output) == fills_during_copy
        assert "keeps its old format" in output
        assert not node.is_converted()

        filler.unlink()
        await node.serve(main_file_of("cache"), {})
        assert node.is_converted()
        await node.check_doctors()
