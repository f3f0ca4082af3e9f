"""Tests for the cluster fixtures, including their use from an external test suite."""

import os
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from importlib import import_module
from pathlib import Path

import pytest

from testkit.cluster import HttpClient, NoReply, Reply, unverified_tls_context
from testkit.cluster.waiting import TIMEOUT_SCALE
from testkit.fixtures.clusters import LiveCluster
from testkit.fixtures.services import LAYOUTS, NotInstalled

pytestmark = pytest.mark.full

ROOT = Path(__file__).resolve().parents[2]
# A user's test file. Its last assertion fails on purpose, so that the report shows the node logs.
SUITE = """
import logging
import shutil
from types import SimpleNamespace

import pytest


@pytest.fixture
def kafka_cluster():
    # An unrelated fixture with a similar name, which the plugin must ignore.
    return SimpleNamespace(log=logging.getLogger("kafka"))


async def test_lock_survives_leader_crash(monkeypatch, lock_cluster):
    # Make the first attempt to delete each directory fail, as it can on Windows.
    delete, attempted = shutil.rmtree, set()

    def delete_on_retry(path, **options):
        if path in attempted:
            delete(path, **options)
        attempted.add(path)

    monkeypatch.setattr(shutil, "rmtree", delete_on_retry)
    async with lock_cluster.client() as client:
        async with client.lock("jobs", ttl_ms=60_000) as lock:
            lock_cluster.kill(lock_cluster.leader)
            first_token = lock.fencing_token
        async with client.lock("jobs", ttl_ms=60_000) as lock:
            assert lock.fencing_token > first_token


def test_cluster_is_reset_between_tests(request, kafka_cluster):
    lock_cluster = request.getfixturevalue("lock_cluster")
    old_leader = lock_cluster.leader
    lock_cluster.partition(old_leader)
    assert lock_cluster.leader != old_leader
    lock_cluster.pause(old_leader)
    lock_cluster.kill(old_leader)
    with pytest.raises(ValueError, match="is not running"):
        lock_cluster.pause(old_leader)
    lock_cluster.heal()
    lock_cluster.pause("node1")
    lock_cluster.partition("node2")
    lock_cluster.slow("node3", 20)
    lock_cluster.heal()
    with lock_cluster.client() as client, client.lock("jobs") as lock:
        assert lock.fencing_token == 1
    with pytest.raises(ValueError, match="no node 'node4'; the nodes are node1, node2, node3"):
        lock_cluster.kill("node4")
    assert lock_cluster.leader == "wrong"
"""


@pytest.mark.cluster
def test_external_suite_gets_a_cluster_and_logs_on_failure(tmp_path: Path) -> None:
    (tmp_path / "test_shop.py").write_text(SUITE)
    import_paths = [ROOT, ROOT / "distributed-lock-py" / "src"]
    inherited_env = {
        name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")
    }
    result = subprocess.run(
        [
            sys.executable,
            "-m",
            "pytest",
            "-p",
            "testkit.fixtures.plugin",
            "-o",
            "asyncio_mode=auto",
            # Otherwise, this run would delete the files of earlier runs, which can take minutes.
            f"--basetemp={tmp_path / 'temp'}",
        ],
        cwd=tmp_path,
        env={**inherited_env, "PYTHONPATH": os.pathsep.join(map(str, import_paths))},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=110 * TIMEOUT_SCALE,
        check=False,
    )
    assert "1 failed, 1 passed" in result.stdout, result.stdout
    assert "AssertionError: assert 'node" in result.stdout
    assert "- lock node3 -" in result.stdout
    assert "WON election" in result.stdout


def test_missing_service_reports_the_install_command(tmp_path: Path) -> None:
    with pytest.raises(NotInstalled, match=r"pip install \./queue-py"):
        LiveCluster(replace(LAYOUTS["queue"], package="no_such_package"), tmp_path)


def test_leader_raises_for_a_leaderless_service(tmp_path: Path) -> None:
    cluster = LiveCluster(LAYOUTS["cache"], tmp_path)
    with (
        closing(cluster),
        pytest.raises(AttributeError, match="cache cluster has no single leader"),
    ):
        _ = cluster.leader


@pytest.mark.parametrize("kind", ["client", "blocking"])
# The secure store is omitted, because its client needs a certificate.
@pytest.mark.parametrize("service", ["lock", "queue", "cache"])
def test_layout_creates_async_and_blocking_clients(service: str, kind: str, tmp_path: Path) -> None:
    layout = LAYOUTS[service]
    client = layout.client(import_module(f"{layout.package}.{kind}"), ["http://node:1"], tmp_path)
    assert hasattr(client, "__aenter__" if kind == "client" else "__enter__")


@pytest.mark.cluster
@pytest.mark.parametrize("service", LAYOUTS)
async def test_blackholed_node_is_silent_until_healed(service: str, tmp_path: Path) -> None:
    with closing(LiveCluster(LAYOUTS[service], tmp_path)) as cluster:
        cluster.begin()
        name = cluster.leader if service == "lock" else cluster.nodes[0]
        url = cluster.urls[cluster.nodes.index(name)]
        tls = unverified_tls_context() if url.startswith("https") else None
        async with HttpClient.from_url(url, tls=tls) as client:
            assert isinstance(await client.get("/healthz"), Reply)
            cluster.blackhole(name)
            outcome = await client.get("/healthz", timeout_s=0.3)
            assert isinstance(outcome, NoReply)
            assert outcome.kind == "timeout"
            if service == "lock":
                assert cluster.leader != name
            cluster.heal()
            assert isinstance(await client.get("/healthz"), Reply)
