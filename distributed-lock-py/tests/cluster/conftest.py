"""Fixtures for the tests against real nodes."""

import contextlib

import pytest

import lock_manager
from lock_manager import blocking
from lock_support.shared_cluster import lock_cluster, module_cluster  # noqa: F401


@pytest.fixture
def name(request):
    return request.node.name


@pytest.fixture
def client(lock_cluster):  # noqa: F811
    with contextlib.closing(blocking.LockClient(lock_cluster.urls)) as client:
        yield client


@pytest.fixture
async def async_client(lock_cluster):  # noqa: F811
    async with lock_manager.LockClient(lock_cluster.urls) as client:
        yield client
