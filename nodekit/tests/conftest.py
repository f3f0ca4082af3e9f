"""The tests run on the event loop that nodes have; what differs most between loops, also on
asyncio's own, which nodes have on Windows and in other people's programs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from nodekit.system.process import loop_factory

ON_BOTH = ("test_tls", "test_links")


def pytest_asyncio_loop_factories(
    item: pytest.Item,
) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    quick = loop_factory()
    if quick is None:
        return {"asyncio": asyncio.new_event_loop}
    if item.path.stem in ON_BOTH:
        return {"uvloop": quick, "asyncio": asyncio.new_event_loop}
    return {"uvloop": quick}
