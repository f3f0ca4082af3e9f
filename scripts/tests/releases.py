"""Run clusters of earlier releases, which are extracted from the repository's git history."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from scripts.tests.sandbox import LONG_TIMEOUTS, ROOT
from testkit.cluster import Cluster, NodeView, Reply, until
from testkit.fixtures.services import LAYOUTS, TOKEN

MAIN_FILES = {
    "lock": "distributed-lock-py/src/main.py",
    "queue": "queue-py/main.py",
    "cache": "cache-py/main.py",
    "secure": "secure-app-py/main.py",
}


def extract_release(commit: str, main_file: str, root: Path) -> Path:
    """Extract a service as of `commit` below `root`, and return the path of its main.py."""
    # A downloaded archive has no history. In CI, a shallow clone must not hide the upgrade tests.
    give_up = pytest.fail if os.environ.get("CI") else pytest.skip
    if shutil.which("git") is None:
        give_up("git is not installed")
    directory = main_file.partition("/")[0]
    command = [
        "git",
        "-C",
        ROOT,
        "archive",
        "--format=zip",
        "-o",
        root / "old.zip",
        commit,
        directory,
    ]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        give_up(f"the git history is not available: {result.stderr.strip()}")
    shutil.unpack_archive(root / "old.zip", root / "released")
    return root / "released" / main_file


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
        return [
            sys.executable,
            str(main_file),
            *layout.flags(layout.nodes[view.index], view),
            *flags(view),
        ]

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


async def send(cluster: Cluster, node_index: int, path: str, body: object = None) -> Any:
    """Send a request and return the JSON response, following redirects and retrying on 503."""

    async def attempt() -> tuple[Any] | None:
        """Return the body in a tuple, because `until` retries whenever the result is false."""
        index = node_index
        for _ in range(3):
            async with cluster.client(index) as client:
                reply = await (client.get(path) if body is None else client.post(path, body))
            if not isinstance(reply, Reply) or reply.status == 503:
                return None
            redirect = (
                reply.json["primary"] if reply.status == 421 else reply.headers.get("location")
            )
            if not redirect:
                assert reply.status < 300, reply
                return (None if reply.status == 204 else reply.json,)
            index = next(i for i, url in enumerate(cluster.urls) if str(redirect).startswith(url))
        return None

    return (await until(attempt, f"a response to {path}"))[0]
