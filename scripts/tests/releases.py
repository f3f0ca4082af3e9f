"""Run clusters of earlier releases, which are extracted from the repository's git history."""

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from scripts.tests.sandbox import LONG_TIMEOUTS, ROOT
from testkit import releases
from testkit.cluster import Cluster, NodeProcess, NodeView, Reply, until
from testkit.cluster.waiting import TIMEOUT_SCALE
from testkit.fixtures.services import LAYOUTS, TOKEN
from testkit.releases import LAST_VERSION, RELEASES

MAIN_FILES = {
    "lock": "distributed-lock-py/src/main.py",
    "queue": "queue-py/main.py",
    "cache": "cache-py/main.py",
    "secure": "secure-app-py/main.py",
}
# The releases whose nodes the tests run. test_released_data.py opens the data of all releases.
TESTED_VERSIONS = list(RELEASES) if os.environ.get("TESTED_RELEASES") == "all" else [LAST_VERSION]


def versions_since(first_version: str) -> list[str]:
    """Return `first_version` and all later releases, oldest first."""
    return list(RELEASES)[list(RELEASES).index(first_version) :]


@contextmanager
def _requiring_history() -> Iterator[None]:
    """Skip the test without the git history. In CI, a shallow clone must not hide it."""
    try:
        yield
    except releases.HistoryError as error:
        (pytest.fail if os.environ.get("CI") else pytest.skip)(str(error))


extract_release = _requiring_history()(releases.extract_release)
released_file = _requiring_history()(releases.released_file)


def main_file_of(service: str, version: str | None = None) -> Path:
    """Return a service's main.py in a release, or by default in the working tree."""
    return released_file(version, MAIN_FILES[service]) if version else ROOT / MAIN_FILES[service]


def service_cluster(
    service: str,
    main_file: Path,
    root: Path,
    env: dict[str, str] | None = None,
    flags: Callable[[NodeView], list[str]] = lambda _: [],
) -> Cluster:
    """Return an unstarted cluster whose nodes run `main_file` and keep their data in `root`."""
    layout = LAYOUTS[service]

    def argv(view: NodeView) -> list[str]:
        added = flags(view)
        replaced = {flag.partition("=")[0] for flag in added}
        defaults = layout.flags(layout.nodes[view.index], view)
        kept = [flag for flag in defaults if flag.partition("=")[0] not in replaced]
        return [sys.executable, str(main_file), *kept, *added]

    return Cluster(
        argv,
        len(layout.nodes),
        root=root,
        channels=layout.channels,
        cwd=root,
        env=LONG_TIMEOUTS | (env or {}),
        scheme=layout.scheme,
        headers={"Authorization": f"Bearer {TOKEN}"} if layout.scheme == "https" else None,
    )


def install(cluster: Cluster, main_file: Path) -> None:
    """Make each node run `main_file`, with the same flags, from its next start on."""
    for node in cluster.nodes:
        node.argv[1] = str(main_file)


def client_environment(service: str, cluster: Cluster, version: str | None) -> dict[str, str]:
    """Return the variables that give a program a release's package and the cluster's addresses."""
    return {
        "PYTHONPATH": str(main_file_of(service, version).parent),
        f"{LAYOUTS[service].package.upper()}_URL": ",".join(cluster.urls),
        "SECURE_STORE_TOKEN": TOKEN,
        "SECURE_STORE_CERT": str(cluster.root / "server.crt"),
    }


async def run_python(*arguments: str | Path, cwd: Path, env: dict[str, str]) -> str:
    """Run Python, check that it exits with 0, and return its standard output."""
    result = await asyncio.to_thread(
        subprocess.run,
        [sys.executable, *arguments],
        cwd=cwd,
        env=os.environ | {"PYTHONIOENCODING": "utf-8"} | env,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        encoding="utf-8",
        timeout=60 * TIMEOUT_SCALE,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def start_recipe(recipe: Path, *arguments: str, cwd: Path, env: dict[str, str]) -> NodeProcess:
    """Return a context manager that runs a recipe that does not exit by itself."""
    argv = [sys.executable, str(recipe), *arguments]
    return NodeProcess(recipe.name, argv, log=cwd / "recipe.log", cwd=cwd, env=env)


async def send(
    cluster: Cluster,
    node_index: int,
    path: str,
    body: object = None,
    *,
    method: str | None = None,
    headers: dict[str, str] | None = None,
    status: int | None = None,
) -> Any:
    """Send a request and return the JSON response, following redirects and retrying on 503.

    The method defaults to POST with a body, and to GET without. The response must have `status`,
    or by default any successful status.
    """
    method = method or ("GET" if body is None else "POST")
    encoded_body = None if body is None else json.dumps(body).encode()

    async def attempt() -> tuple[Any] | None:
        """Return the body in a tuple, because `until` retries whenever the result is false."""
        index = node_index
        for _ in range(3):
            async with cluster.client(index, headers) as client:
                reply = await client.request(method, path, body=encoded_body)
            if not isinstance(reply, Reply) or reply.status == 503:
                return None
            redirect = (
                reply.json["primary"] if reply.status == 421 else reply.headers.get("location")
            )
            if not redirect:
                assert reply.status == status if status else reply.status < 300, reply
                return (reply.json if reply.body else None,)
            index = next(i for i, url in enumerate(cluster.urls) if str(redirect).startswith(url))
        return None

    return (await until(attempt, f"a response to {path}"))[0]
