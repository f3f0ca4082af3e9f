"""Real nodes, and boto3 clients that are configured to contact only those nodes."""

import asyncio
import json
import os
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

import boto3
import pytest

from queue_support.nodes import wait_until_balanced
from testkit.cluster import Cluster, NodeView

MAIN = Path(__file__).resolve().parents[2] / "main.py"
KEY, SECRET = "AKIDEXAMPLE", "any secret"
CELERY_TIMEOUT_S = 60.0
"""How long to wait for a worker's results. Starting Celery alone takes several seconds of CPU."""
ENVIRONMENT = {
    "AWS_ACCESS_KEY_ID": KEY,
    "AWS_SECRET_ACCESS_KEY": SECRET,
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    "AWS_DEFAULT_REGION": "eu-west-1",
    "AWS_EC2_METADATA_DISABLED": "true",
}


@contextmanager
def sqs_cluster(root: Path, size: int, *flags: str, token: str | None = None) -> Iterator[Cluster]:
    """Run a cluster, with an environment that directs all AWS requests to it.

    If the nodes require tokens, `token` must be one that may read `/ring`.
    """

    def argv(view: NodeView) -> list[str]:
        return [
            sys.executable,
            str(MAIN),
            f"--id=node{view.index}",
            f"--addr={view.bind()}",
            f"--peers={','.join(view.real_addresses())}",
            f"--dataDir={view.data_dir}",
            *flags,
        ]

    cluster = Cluster(argv, size, root=root, cwd=root, env={"CLUSTER_SECRET": ""})
    with pytest.MonkeyPatch.context() as patch:
        cluster.prepare()
        for name, value in ENVIRONMENT.items():
            patch.setenv(name, value)
        # Also redirect requests to any other AWS service.
        patch.setenv("AWS_ENDPOINT_URL", cluster.urls[0])
        try:
            asyncio.run(cluster.start_all())
            asyncio.run(wait_until_balanced(cluster, token))
            yield cluster
        finally:
            cluster.close()


def sqs_client(url: str, **options: Any) -> Any:
    return boto3.client("sqs", endpoint_url=url, **options)


def queue_arn(queue: str) -> str:
    return f"arn:aws:sqs:eu-west-1:000000000000:{queue}"


@contextmanager
def celery_worker(program: str, directory: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a Celery worker for the application in `program`. Its output goes to the file `log`."""
    if not (directory / "worker.py").exists():
        (directory / "worker.py").write_text(program, "utf-8")
    command = [sys.executable, "-m", "celery", "-A", "worker", "worker", "--pool", "solo"]
    with (
        (directory / "log").open("a") as log,
        subprocess.Popen(command, cwd=directory, stdout=log, stderr=log) as worker,
    ):
        try:
            yield worker
        finally:
            worker.kill()


def native_request(url: str, body: object = None, method: str | None = None) -> Any:
    """Send a request to the native HTTP API, and return the decoded response."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, method=method)  # noqa: S310 - the tests' own nodes
    with urllib.request.urlopen(request, timeout=20) as response:  # noqa: S310
        return json.loads(response.read() or b"null")


def call(
    cluster: Cluster, token: str, method: str, path: str, body: object = None, node: int = 0
) -> tuple[int, Any]:
    """Send a native request, and return the status and the decoded body."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(  # noqa: S310
        cluster.url(node, path), data, {"Authorization": f"Bearer {token}"}, method=method
    )
    try:
        response = urllib.request.urlopen(request, timeout=20)  # noqa: S310
    except HTTPError as error:
        response = error
    with response:
        return response.status, json.loads(response.read() or b"null")
