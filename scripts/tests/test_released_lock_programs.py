"""The lock programs in the last release's manuals and recipes work with the current client."""

import asyncio
import re
from collections.abc import Iterator

import pytest

from scripts.tests.manual_pages import code_blocks, matches_example
from scripts.tests.releases import (
    client_environment,
    main_file_of,
    released_file,
    run_python,
    service_cluster,
    start_recipe,
)
from testkit.cluster import Cluster
from testkit.releases import LAST_VERSION

pytestmark = [pytest.mark.cluster, pytest.mark.full]

# The output of each page's lock programs.
OUTPUTS = {
    "README.md": ["only one process runs this, with fencing token …"],
    "distributed-lock-py/README.md": ["writing with fencing token …"],
    "distributed-lock-py/docs/python.md": [
        "write with fencing token …",
        "both are held",
        "exporting",
        "fencing token …",
        "shipping 42",
        "the leader is http://10.0.0.7:9000",
        "no leader",
    ],
}
# The blocks of this section print further lines.
SKIPPED_SECTION = "Hand a lock to other code"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = service_cluster("lock", main_file_of("lock"), tmp_path_factory.mktemp("lock"))
    try:
        cluster.prepare()
        asyncio.run(cluster.start_all())
        yield cluster
    finally:
        cluster.close()


def lock_program(page: str) -> str:
    """Return the blocks of a released page that import the lock client, joined into one program."""
    blocks = code_blocks(str(released_file(LAST_VERSION, page)))
    return "\n".join(
        block.text
        for block in blocks
        if "from lock_manager" in block.text and block.heading != SKIPPED_SECTION
    )


@pytest.mark.parametrize("page", OUTPUTS)
async def test_documented_programs(page, cluster, tmp_path):
    environment = client_environment("lock", cluster, None)
    program = lock_program(page)
    code = re.sub(r"127\.0\.0\.1:800(\d)\b", lambda port: cluster.urls[int(port[1])], program)
    output = await run_python("-c", code, cwd=tmp_path, env=environment)
    assert matches_example(output, "\n".join(OUTPUTS[page])), output


async def test_recipes(cluster, tmp_path):
    environment = client_environment("lock", cluster, None)
    migration = released_file(LAST_VERSION, "recipes/migration.py")
    assert "2 migrations" in await run_python(migration, "shop.db", cwd=tmp_path, env=environment)
    scheduler = released_file(LAST_VERSION, "recipes/one_scheduler.py")
    with start_recipe(scheduler, cwd=tmp_path, env=environment) as process:
        await process.wait_log("is running jobs")
