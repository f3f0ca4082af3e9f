"""The last release's clients work with current nodes, and its programs with current packages."""

import asyncio
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.tests.released_data import wait_for_replica
from scripts.tests.releases import (
    MAIN_FILES,
    client_environment,
    main_file_of,
    released_file,
    run_python,
    send,
    service_cluster,
    start_recipe,
)
from testkit.cluster import Cluster
from testkit.releases import LAST_VERSION

pytestmark = [pytest.mark.cluster, pytest.mark.full]

PROGRAMS = Path(__file__).with_name("released_programs.py")


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Cluster]]:
    """Provide a running cluster of the current code for each service."""

    async def start() -> None:
        for cluster in clusters.values():
            cluster.prepare()
        await asyncio.gather(*(cluster.start_all() for cluster in clusters.values()))
        await wait_for_replica(clusters["secure"])

    clusters = {
        service: service_cluster(service, main_file_of(service), tmp_path_factory.mktemp(service))
        for service in MAIN_FILES
    }
    try:
        asyncio.run(start())
        yield clusters
    finally:
        for cluster in clusters.values():
            cluster.close()


@pytest.mark.parametrize("version", [LAST_VERSION, None], ids=["released", "current"])
@pytest.mark.parametrize("service", MAIN_FILES)
async def test_program_works_with_both_clients(service, version, clusters, tmp_path):
    environment = client_environment(service, clusters[service], version)
    name = "released" if version else "current"
    await run_python(PROGRAMS, service, name, cwd=tmp_path, env=environment)


async def test_queue_recipe(clusters, tmp_path):
    environment = client_environment("queue", clusters["queue"], None)
    recipe, address = released_file(LAST_VERSION, "recipes/work_queue.py"), "ann@example.org"
    await run_python(recipe, "add", address, cwd=tmp_path, env=environment)
    with start_recipe(recipe, "work", cwd=tmp_path, env=environment) as process:
        await process.wait_log(f"sent to {address}")


async def test_store_recipe(clusters, tmp_path):
    await send(clusters["secure"], 0, "/set", {"key": "shop/db-password", "value": "secret"})
    command = tmp_path / "secure-store"  # This stands for the installed command.
    command.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m secure_store "$@"\n')
    command.chmod(0o755)
    environment = client_environment("secure", clusters["secure"], None)
    environment["PATH"] = f"{tmp_path}{os.pathsep}{os.environ['PATH']}"
    recipe = released_file(LAST_VERSION, "recipes/deploy_secrets.py")
    arguments = ["shop", "--", "printenv", "DB_PASSWORD"]
    assert await run_python(recipe, *arguments, cwd=tmp_path, env=environment) == "secret\n"


MEMOIZING_WORKER = """
import datetime, os, sys, uuid
from mesi_cache.blocking import CacheClient

@CacheClient().memoize(prefix="price")
def price(sku: uuid.UUID, day: datetime.date, *, tax=19, options={"net": True}) -> list[str]:
    return [sys.argv[2]]

arguments = uuid.UUID(int=5), datetime.date(2026, 1, 2)
print(price.invalidate(*arguments) if sys.argv[1] == "invalidate" else price(*arguments)[0])
"""


async def test_workers_of_both_releases_invalidate_each_other(clusters, tmp_path):
    async def run(version, action, result=""):
        environment = client_environment("cache", clusters["cache"], version)
        arguments = ("-c", MEMOIZING_WORKER, action, result)
        return (await run_python(*arguments, cwd=tmp_path, env=environment)).strip()

    assert await run(LAST_VERSION, "call", "a") == "a"
    assert await run(None, "invalidate") == "True"
    assert await run(LAST_VERSION, "call", "b") == "b"
    assert await run(None, "call", "c") == "c", "the result has no hash of its type"
    assert await run(LAST_VERSION, "call", "d") == "c"
    assert await run(LAST_VERSION, "invalidate") == "True"
    assert await run(None, "call", "e") == "e"
