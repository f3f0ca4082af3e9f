"""A data directory with binary values and long keys still opens.

`fixtures/value_forms.tar.xz` holds a single node that stored `VALUES` and was then killed.
"""

from __future__ import annotations

import sys
import tarfile
from pathlib import Path

import pytest

from cache_support.processes import MAIN
from mesi_cache import CacheClient
from testkit.cluster import Cluster, NodeView

pytestmark = [pytest.mark.cluster, pytest.mark.full]
FIXTURE = Path(__file__).parents[1] / "fixtures" / "value_forms.tar.xz"
VALUES = {"binary": bytes(range(256)), "long/" + "ä" * 500: "text", "json": {"a": [1, None]}}


def single_node(root: Path) -> Cluster:
    def argv(view: NodeView) -> list[str]:
        flags = ["--id=nodeA", f"--addr={view.bind()}", f"--data_dir={root / 'nodeA'}"]
        return [sys.executable, str(MAIN), *flags]

    return Cluster(argv, 1, root=root)


async def test_binary_values_and_long_keys_are_recovered(tmp_path: Path) -> None:
    with tarfile.open(FIXTURE) as archive:
        archive.extractall(tmp_path, filter="data")
    async with single_node(tmp_path) as cluster, CacheClient(cluster.url(0, "")) as client:
        assert await client.get_many(VALUES) == VALUES
