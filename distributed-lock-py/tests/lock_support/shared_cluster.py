"""One real cluster for all the tests in a module, which must use distinct lock names."""

from __future__ import annotations

import pytest

from lock_manager.vendor.nodekit.client import admin_client, blocking
from testkit.fixtures.clusters import LiveCluster
from testkit.fixtures.services import LAYOUTS


@pytest.fixture(scope="module")
def module_cluster(tmp_path_factory):
    cluster = LiveCluster(LAYOUTS["lock"], tmp_path_factory.mktemp("cluster"))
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
