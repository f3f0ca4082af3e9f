"""Event loop selection for the tests.

Tests run on uvloop, as nodes do. The TLS and peer connection tests also run on asyncio's own loop,
which nodes use on Windows and when they are embedded in an application.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from nodekit.system.process import loop_factory

MODULES_ON_BOTH_LOOPS = ("test_tls", "test_connections", "test_multiplexing")


def pytest_asyncio_loop_factories(
    item: pytest.Item,
) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    uvloop_factory = loop_factory()
    if uvloop_factory is None:
        return {"asyncio": asyncio.new_event_loop}
    if item.path.stem in MODULES_ON_BOTH_LOOPS:
        return {"uvloop": uvloop_factory, "asyncio": asyncio.new_event_loop}
    return {"uvloop": uvloop_factory}
