"""Fixtures for the tests of the web backends."""

from itertools import chain
from typing import Any

import pytest

from mesi_cache.blocking import shared_caches


@pytest.fixture
def create_backend(monkeypatch: pytest.MonkeyPatch):
    """Yield a function that creates a backend as Django does for an alias."""
    pytest.importorskip("django")
    from mesi_cache import django as backends

    def create(location: Any, name: str = "ClientCache", signer: str = "s", **options: Any) -> Any:
        monkeypatch.setattr(backends, "_get_secrets", lambda: (signer, ()))
        return getattr(backends, name)(location, {"OPTIONS": options})

    monkeypatch.setattr(shared_caches, "_nodes", {})
    monkeypatch.setattr(shared_caches, "_clients", {})
    yield create
    for shared in chain(shared_caches._nodes.values(), *shared_caches._clients.values()):
        shared.guard.reset()
        shared.cache.close()
