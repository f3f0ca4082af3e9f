"""The search for the task that is running an asynchronous generator's block."""

import asyncio
import gc
from collections.abc import Coroutine, Generator, Iterator
from types import AsyncGeneratorType, CoroutineType, FrameType, GeneratorType
from typing import Any

from lock_manager.client.ownership.scopes import Scope


def find_task(scope: Scope, first_task: asyncio.Task[Any] | None) -> asyncio.Task[Any] | None:
    """Return the task that runs the block of a scope's stream now. `first_task` has entered it."""
    stream = scope.stream
    exit_stack_ids = {id(each()) for each in scope.exit_stacks if each() is not None}
    for coroutine, frame in _active_calls(first_task and first_task.get_coro()):
        # The generator may have filled an exit stack that belongs to its consumer.
        if frame is stream or exit_stack_ids.intersection(map(id, gc.get_referents(coroutine))):
            return first_task
    for task in asyncio.all_tasks():
        if any(frame is stream for _, frame in _active_calls(task.get_coro())):
            return task
    return None


def _active_calls(awaitable: object) -> Iterator[tuple[object, FrameType]]:
    """Yield a suspended coroutine and all that it awaits or iterates over, with their frames."""
    if isinstance(awaitable, CoroutineType):
        frame, awaited = awaitable.cr_frame, awaitable.cr_await
    elif isinstance(awaitable, AsyncGeneratorType):
        frame, awaited = awaitable.ag_frame, awaitable.ag_await
    elif isinstance(awaitable, GeneratorType):
        frame, awaited = awaitable.gi_frame, awaitable.gi_yieldfrom
    elif isinstance(awaitable, Coroutine | Generator):
        # A built-in wrapper, such as the result of `anext`, has no attribute for its target.
        referents = gc.get_referents(awaitable)
        targets = (item for item in referents if isinstance(item, AsyncGeneratorType | Coroutine))
        frame, awaited = None, next(targets, None)
    else:
        return
    if frame is not None:
        yield awaitable, frame
        for generator in _iterated_generators(awaitable, frame):
            yield from _active_calls(generator)
    yield from _active_calls(awaited)


def _iterated_generators(coroutine: object, frame: FrameType) -> list[object]:
    """Return the generators of the `async for` loops that a suspended coroutine is inside.

    A loop keeps its generator on the value stack. The coroutine therefore refers to that generator
    once more than its variables do.
    """
    generators: list[object] = [
        item for item in gc.get_referents(coroutine) if isinstance(item, AsyncGeneratorType)
    ]
    if not generators:
        return []
    variables, code = frame.f_locals, frame.f_code
    values = [variables.get(name) for name in code.co_varnames if name not in code.co_cellvars]
    return [
        generator
        for generator in generators
        if generators.count(generator) > sum(value is generator for value in values)
    ]
