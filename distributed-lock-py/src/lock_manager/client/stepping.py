"""The ways in which a function can step a generator that holds a lock.

Only a `with` statement, a `yield from` or a loop ties a generator to the function that steps it. A
function that calls `next` may pass the generator to another thread afterward, so it must not share
the generator's hold.
"""

from __future__ import annotations

import dis
import inspect
from functools import lru_cache
from itertools import takewhile
from types import CodeType

GENERATOR_FLAGS = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
_ENTER_METHODS = ("__enter__", "__aenter__")
_SEND_SETUP_LENGTH = 2  # A SEND follows the instruction that gets the iterator, and a LOAD_CONST.


def is_iterated(code: CodeType) -> bool:
    """Return whether the code is a generator, other than one that implements an awaitable."""
    is_awaitable = code.co_name == "__await__" or code.co_flags & inspect.CO_ITERABLE_COROUTINE
    return bool(code.co_flags & GENERATOR_FLAGS) and not is_awaitable


def enters_block(code: CodeType) -> bool:
    """Return whether the code belongs to a context manager, such as that of `contextmanager`."""
    return code.co_name in _ENTER_METHODS


@lru_cache(maxsize=1024)
def tied_offsets(code: CodeType, offset: int) -> range | None:
    """Return the code that runs on behalf of the generator which the instruction at `offset` steps.

    The result is the body of a loop, an empty range for `yield from`, and otherwise None.
    """
    instructions = list(dis.get_instructions(code))
    index = sum(instruction.offset <= offset for instruction in instructions) - 1
    step, body_start = instructions[index], instructions[index + 1].offset
    if step.opname == "FOR_ITER":
        return range(body_start, step.argval)
    setup = instructions[index - _SEND_SETUP_LENGTH]
    if step.opname != "SEND" or setup.opname not in ("GET_ANEXT", "GET_YIELD_FROM_ITER"):
        return None
    # An `async for` ends with its last jump back. Since Python 3.12, exception handlers follow the
    # rest of the function, and the loop's own handler is the first that can matter here.
    main_code = takewhile(lambda instruction: instruction.opname != "CLEANUP_THROW", instructions)
    jumps = [
        instruction.offset
        for instruction in main_code
        if "JUMP_BACKWARD" in instruction.opname and instruction.argval == setup.offset
    ]
    return range(step.argval, max(jumps, default=0) if setup.opname == "GET_ANEXT" else 0)
