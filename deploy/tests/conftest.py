"""Fixtures with one running cluster of each service."""

import contextlib
import os
from importlib import import_module
from pathlib import Path

import pytest

from scripts.tests.sandbox import LONG_TIMEOUTS
from testkit.fixtures.clusters import LiveCluster
from testkit.fixtures.services import LAYOUTS, TOKEN


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    return tmp_path_factory.mktemp("clusters")


@pytest.fixture(scope="module")
def long_timeouts():
    """Keep a stalled lock leader from being replaced, in all nodes that the module starts."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in LONG_TIMEOUTS.items():
            patch.setenv(name, value)
        yield


@pytest.fixture(scope="module")
def clusters(root, long_timeouts):
    with contextlib.ExitStack() as stack:
        started = {}
        for name, layout in LAYOUTS.items():
            (root / name).mkdir()
            started[name] = stack.enter_context(
                contextlib.closing(LiveCluster(layout, root / name))
            )
            started[name].begin()
        yield started


@pytest.fixture(scope="module")
def environment(clusters, root):
    """Return the variables that `dev` would print, with URLs that have no scheme."""
    variables = {
        f"{LAYOUTS[name].package.upper()}_URL": ",".join(
            url.partition("://")[2] for url in cluster.urls
        )
        for name, cluster in clusters.items()
    }
    certificate = str(root / "secure" / "server.crt")
    return variables | {"SECURE_STORE_TOKEN": TOKEN, "SECURE_STORE_CERT": certificate}


@pytest.fixture(scope="session")
def import_path():
    """Return a PYTHONPATH with the four packages."""
    packages = [import_module(layout.package) for layout in LAYOUTS.values()]
    return os.pathsep.join(str(Path(package.__file__).parents[1]) for package in packages)
