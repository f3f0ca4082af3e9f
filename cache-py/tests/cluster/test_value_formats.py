"""Data directories with binary values, long keys and memoized results still open.

Each fixture holds a single node that was killed. The node in `value_forms.tar.xz` had stored
`VALUES`. The one in `typed_results.tar.xz` had memoized `RESULTS` and a `City`, and so had the one
in `memoized_results.tar.xz`, without the hashes of their types.
"""

import shutil
import sys
from datetime import date
from pathlib import Path

import pydantic
import pytest

from cache_support.processes import MAIN
from mesi_cache import CacheClient
from testkit.cluster import Cluster, NodeView

pytestmark = [pytest.mark.cluster, pytest.mark.full]
FIXTURES = Path(__file__).parents[1] / "fixtures"
VALUES = {"binary": bytes(range(256)), "long/" + "ä" * 500: "text", "json": {"a": [1, None]}}
RESULTS = {"plain": {"a": [1, None]}, "tagged": (date(2026, 1, 2), {3}, b"4"), "huge": 10**400}


class City(pydantic.BaseModel):
    name: str
    country: str = "Indonesia"


def single_node(root: Path) -> Cluster:
    def argv(view: NodeView) -> list[str]:
        flags = ["--id=nodeA", f"--addr={view.bind()}", f"--data_dir={root / 'nodeA'}"]
        return [sys.executable, str(MAIN), *flags]

    return Cluster(argv, 1, root=root)


async def test_binary_values_and_long_keys_are_recovered(tmp_path: Path) -> None:
    shutil.unpack_archive(FIXTURES / "value_forms.tar.xz", tmp_path)
    async with single_node(tmp_path) as cluster, CacheClient(cluster.url(0, "")) as client:
        assert await client.get_many(VALUES) == VALUES


async def test_results_without_a_type_hash_are_kept_until_they_are_replaced(tmp_path: Path) -> None:
    shutil.unpack_archive(FIXTURES / "memoized_results.tar.xz", tmp_path)
    async with single_node(tmp_path) as cluster, CacheClient(cluster.url(0, "")) as client:

        @client.memoize(prefix="result")
        async def load(name: str):
            return "new"

        assert (await client.get(load.key("plain")))["value"] == RESULTS["plain"]
        for name in RESULTS:
            assert await client.get(load.key(name)) is not None
            assert await load(name) == "new"


async def test_memoized_results_are_recovered(tmp_path: Path) -> None:
    shutil.unpack_archive(FIXTURES / "typed_results.tar.xz", tmp_path)
    async with single_node(tmp_path) as cluster, CacheClient(cluster.url(0, "")) as client:

        async def compute(name: str):
            pytest.fail(f"{name} was computed again")

        load_result = client.memoize(prefix="result")(compute)
        assert {name: await load_result(name) for name in RESULTS} == RESULTS
        city = await client.memoize(prefix="city", type=City)(compute)("Balikpapan")
        assert city == City(name="Balikpapan")
        assert city.model_fields_set == {"name"}
