"""Each release's clients work with current nodes, and its programs with the current packages."""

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
    versions_since,
)
from testkit.cluster import Cluster, free_port
from testkit.releases import LAST_VERSION

pytestmark = [pytest.mark.cluster, pytest.mark.full]

PROGRAMS = Path(__file__).with_name("released_programs.py")
# The cache of 0.1.0 had no client and no command, but only the embedded node.
CLIENTS = [
    (service, version)
    for service in MAIN_FILES
    for version in versions_since("0.2.0" if service == "cache" else "0.1.0")
]
each_release_with_recipes = pytest.mark.parametrize("version", versions_since("0.2.0"))
# The calls in the README of 0.1.0.
EMBEDDED_NODE_PROGRAM = """
import asyncio, sys
from mesi_cache import CacheNode

cache, calls = CacheNode(addr=sys.argv[1], data_dir=sys.argv[2], capacity=10_000), []

@cache.memoize(ttl=3600)
async def profile(user: int) -> dict:
    calls.append(user)
    return {"user": user}

async def main():
    async with cache:
        await cache.set("city", "Balikpapan", ttl=3600)
        print(await cache.get("city"), await cache.incr("visits"))
        print(await profile(7), await profile(7))
        await profile.invalidate(7)
        print(await profile(7), calls)

asyncio.run(main())
"""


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


@pytest.mark.parametrize(("service", "version"), CLIENTS)
async def test_released_clients_work_with_current_nodes(service, version, clusters, tmp_path):
    environment = client_environment(service, clusters[service], version)
    await run_python(PROGRAMS, service, version, f"v{version}", cwd=tmp_path, env=environment)


@pytest.mark.parametrize("service", MAIN_FILES)
async def test_same_program_works_with_current_packages(service, clusters, tmp_path):
    # The program for the last release includes the calls for all earlier ones.
    environment = client_environment(service, clusters[service], None)
    await run_python(PROGRAMS, service, LAST_VERSION, "current", cwd=tmp_path, env=environment)


async def test_embedded_node_program_of_the_first_release(tmp_path):
    for version in ("0.1.0", None):  # The first run shows that this is a program for 0.1.0.
        environment = {"PYTHONPATH": str(main_file_of("cache", version).parent)}
        arguments = ["-c", EMBEDDED_NODE_PROGRAM, f"127.0.0.1:{free_port()}", f"data-{version}"]
        assert (await run_python(*arguments, cwd=tmp_path, env=environment)).splitlines() == [
            "Balikpapan 1",
            "{'user': 7} {'user': 7}",
            "{'user': 7} [7, 7]",
        ]


@each_release_with_recipes
async def test_queue_recipe(version, clusters, tmp_path):
    environment = client_environment("queue", clusters["queue"], None)
    recipe, address = released_file(version, "recipes/work_queue.py"), f"{version}@example.org"
    await run_python(recipe, "add", address, cwd=tmp_path, env=environment)
    with start_recipe(recipe, "work", cwd=tmp_path, env=environment) as process:
        await process.wait_log(f"sent to {address}")


@each_release_with_recipes
async def test_store_recipe(version, clusters, tmp_path):
    await send(clusters["secure"], 0, "/set", {"key": "shop/db-password", "value": version})
    command = tmp_path / "secure-store"  # This stands for the installed command.
    command.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m secure_store "$@"\n')
    command.chmod(0o755)
    environment = client_environment("secure", clusters["secure"], None)
    environment["PATH"] = f"{tmp_path}{os.pathsep}{os.environ['PATH']}"
    recipe = released_file(version, "recipes/deploy_secrets.py")
    arguments = ["shop", "--", "printenv", "DB_PASSWORD"]
    assert await run_python(recipe, *arguments, cwd=tmp_path, env=environment) == f"{version}\n"
