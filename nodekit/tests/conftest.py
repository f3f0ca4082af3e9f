"""Event loop selection and shared fixtures for the tests.

Tests run on uvloop, as nodes do. The TLS and peer connection tests also run on asyncio's own loop,
which nodes use on Windows and when they are embedded in an application.
"""

import asyncio
from collections.abc import Callable

import pytest

from nodekit.observability import request_log
from nodekit.observability.logs import RateLimitedLogger
from nodekit.system.process import loop_factory

MODULES_ON_BOTH_LOOPS = ("test_tls", "test_connections", "test_multiplexing", "test_peer_lookup")


def pytest_asyncio_loop_factories(
    item: pytest.Item,
) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    uvloop_factory = loop_factory()
    if uvloop_factory is None:
        return {"asyncio": asyncio.new_event_loop}
    if item.path.stem in MODULES_ON_BOTH_LOOPS:
        return {"uvloop": uvloop_factory, "asyncio": asyncio.new_event_loop}
    return {"uvloop": uvloop_factory}


@pytest.fixture
def logged_limits(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> Callable[[], list[str]]:
    """Forget earlier refusals, and return a function that lists the warnings about new ones."""
    monkeypatch.setattr(request_log, "_recent_limits", RateLimitedLogger(3600))
    return lambda: [
        record.getMessage()
        for record in caplog.records
        if getattr(record, "event", "") == "limit_reached"
    ]
