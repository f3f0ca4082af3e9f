"""Subcommands that run another command pass its arguments on unchanged."""

import json
import os
import subprocess
import sys
from contextlib import closing

import pytest

from testkit.cluster import Reservation
from testkit.fixtures.clusters import LiveCluster
from testkit.fixtures.services import LAYOUTS

pytestmark = [pytest.mark.cluster, pytest.mark.full]

PRINT_ARGUMENTS = "import json, sys; print(json.dumps(sys.argv[1:]))"
# Help flags, options of the three subcommands, and the end-of-options marker.
ARGUMENTS = ["-h", "-avh", "--help", "--shared", "--jobs", "2", "--env", "A=b", "--", "--url=x"]
COMMAND = [sys.executable, "-c", PRINT_ARGUMENTS, *ARGUMENTS]


def running_cluster(service, directory):
    with closing(LiveCluster(LAYOUTS[service], directory)) as cluster:
        cluster.begin()
        yield cluster


@pytest.fixture(scope="module")
def lock_cluster(tmp_path_factory):
    yield from running_cluster("lock", tmp_path_factory.mktemp("lock"))


@pytest.fixture
def queue_cluster(tmp_path):
    yield from running_cluster("queue", tmp_path)


@pytest.fixture
def secure_cluster(tmp_path):
    yield from running_cluster("secure", tmp_path)


def run_cli(package, *arguments, **variables):
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), **variables}
    return subprocess.run(
        [sys.executable, "-m", package, *arguments],
        env=environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize(
    "run_arguments",
    [
        ["job"],
        ["job", "--"],
        ["--", "job"],
        ["--wait", "0", "job", "--TTL", "5", "--shared"],
        ["job", "--wait=0", "--"],
    ],
    ids=" ".join,
)
def test_lock_run_passes_arguments_unchanged(lock_cluster, run_arguments):
    urls = ",".join(lock_cluster.urls)
    result = run_cli("lock_manager", "run", "--url", urls, *run_arguments, *COMMAND)
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout) == ARGUMENTS


def test_queue_work_passes_arguments_unchanged(queue_cluster):
    with queue_cluster.client() as queue:
        queue.produce("jobs", "body")
    urls = ",".join(queue_cluster.urls)
    result = run_cli("message_queue", "work", "jobs", "--url", urls, "--idle", "2", *COMMAND)
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout) == ARGUMENTS


def test_store_run_passes_arguments_unchanged(secure_cluster, tmp_path):
    with secure_cluster.client() as store:
        store.set("password", "secret")
    connection = ["--url", secure_cluster.urls[0], "--cert", str(tmp_path / "server.crt")]
    arguments = ["run", *connection, "--env", "PASSWORD=password", *COMMAND]
    result = run_cli("secure_store", *arguments, SECURE_STORE_TOKEN="token-admin-123")
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout) == ARGUMENTS


@pytest.mark.parametrize(
    "arguments",
    [
        ["lock_manager", "run", "--nowait", "--", "job"],
        ["lock_manager", "run", "job", "--nowait"],
        ["lock_manager", "run", "job", "-avh"],
        ["message_queue", "work", "--forever", "jobs"],
        ["secure_store", "run", "--env", "A=b", "--all"],
    ],
    ids=" ".join,
)
def test_unknown_option_before_the_command_is_a_usage_error(arguments):
    # If the option were accepted, the command must not fall back to a node on the default port.
    reservation = Reservation()
    url_variable = f"{arguments[0].upper()}_URL"
    try:
        result = run_cli(*arguments, *COMMAND, **{url_variable: f"https://{reservation.address}"})
    finally:
        reservation.release()
    assert (result.returncode, result.stdout) == (2, "")
    assert "No such option" in result.stderr
