"""Selection of the event loop for benchmarks."""

import asyncio
from collections.abc import Coroutine
from importlib import import_module
from typing import Any


def run_with_uvloop[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on uvloop, as the nodes do, or on asyncio's loop if uvloop is missing."""
    try:
        loop_factory = import_module("uvloop").new_event_loop
    except ImportError:
        loop_factory = None
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        return runner.run(coroutine)
