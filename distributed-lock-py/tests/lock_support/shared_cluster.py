"""One real cluster for all the tests in a module, which must use distinct lock names."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from lock_manager.vendor.nodekit.client import admin_client
from lock_manager.vendor.nodekit.client.runtime import blocking
from lock_support.cluster import ELECTION_TIMEOUT_MS
from testkit.fixtures.clusters import LiveCluster
from testkit.fixtures.services import LAYOUTS


def _node_flags(name, view):
    return [*LAYOUTS["lock"].flags(name, view), f"--election_timeout_ms={ELECTION_TIMEOUT_MS}"]


@pytest.fixture(scope="module")
def module_cluster(tmp_path_factory):
    layout = replace(LAYOUTS["lock"], flags=_node_flags)
    cluster = LiveCluster(layout, tmp_path_factory.mktemp("cluster"))
    try:
        cluster.begin()
        yield cluster
    finally:
        cluster.close()


@pytest.fixture
def lock_cluster(module_cluster):
    yield module_cluster
    module_cluster.heal()


def force_release(cluster, name):
    body = {"lock_name": name, "reason": "test"}
    blocking.run(admin_client.request(cluster.urls, "POST", "/admin/force_release", body=body))


def in_thread(function):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function).result()
