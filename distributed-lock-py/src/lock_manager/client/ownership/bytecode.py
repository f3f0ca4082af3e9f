"""The facts about a function that only its code object reveals.

CPython changes its instructions in every release. Run the lock manager's full tests on a new one
before raising `NEWEST_PYTHON`.
"""

import dis
import logging
import sys
from bisect import bisect_right
from collections.abc import Iterator
from functools import cache, lru_cache, partial
from itertools import groupby, islice
from types import CodeType
from typing import Any

NEWEST_PYTHON = (3, 15)

# The instructions that follow the one which has created an awaitable or an iterator.
_SEND_SEQUENCE = ("SEND", "LOAD_CONST", "LOAD_COMMON_CONSTANT", "PUSH_NULL", "EXTENDED_ARG")
_YIELD_FROM = ("GET_YIELD_FROM_ITER", "GET_ITER")  # The tests under Wine run on Python 3.14.

log = logging.getLogger(__name__)


def _disassemble(code: CodeType) -> dis.Bytecode:
    if sys.version_info[:2] > NEWEST_PYTHON:
        _warn_once()
    return dis.Bytecode(code)


@cache
def _warn_once() -> None:
    log.warning(
        "the lock client is reading bytecode to decide whether a loop or a generator shares a "
        "hold. That is tested only up to Python %d.%d. Pass owner= to these locks",
        *NEWEST_PYTHON,
    )


@lru_cache(maxsize=1024)
def site(code: CodeType, offset: int) -> object:
    """Return a value that identifies the place in the source of the instruction at `offset`.

    One call can have several offsets, because the compiler duplicates the conditions of loops and
    the interpreter specializes calls. The items of a `with` statement can share one position, so
    the preceding position is part of the result.
    """
    positions = islice(code.co_positions(), offset // 2 + 1)
    return [position for position, _ in groupby(positions)][-2:]


@lru_cache(maxsize=1024)
def called_names(code: CodeType, offset: int) -> frozenset[str]:
    """Return the functions that the call at `offset` names.

    In `for step in (begin, work): step()`, the variable stands for the names in the literal.
    """
    steps = [step for step in _disassemble(code) if step.opname != "EXTENDED_ARG"]
    names = _names_within(steps, next(step for step in reversed(steps) if step.offset <= offset))
    for literal, _, loop, target in zip(steps, steps[1:], steps[2:], steps[3:], strict=False):
        if (
            literal.opname in ("BUILD_TUPLE", "BUILD_LIST")
            and loop.opname == "FOR_ITER"
            and loop.offset < offset < loop.argval
            and not names.isdisjoint(_operands(target))
        ):
            names |= _names_within(steps, literal)
    functions = (each.co_name for each in code.co_consts if isinstance(each, CodeType))
    return frozenset(names.intersection((*code.co_names, *code.co_freevars, *functions)))


def _names_within(steps: list[dis.Instruction], expression: dis.Instruction) -> set[str]:
    """Return the names on the source lines of an expression."""
    first, last, _, _ = expression.positions or dis.Positions()
    lines = range(first, last + 1) if first and last else ()
    return {
        name
        for step in steps
        if step.positions and step.positions.lineno in lines
        for name in _operands(step)
    }


def _operands(step: dis.Instruction) -> list[str]:
    values = step.argval if isinstance(step.argval, tuple) else (step.argval,)
    return [value for value in values if isinstance(value, str)]


class _FlowGraph:
    """The instructions of a function, and the ways in which control passes between them."""

    _FINAL = ("RETURN_VALUE", "RAISE_VARARGS", "RERAISE")
    _UNCONDITIONAL = ("JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT")

    def __init__(self, code: CodeType) -> None:
        bytecode: Any = _disassemble(code)
        self.instructions: list[dis.Instruction] = list(bytecode)
        self.offsets = [*(each.offset for each in self.instructions), len(code.co_code)]
        self._handlers = bytecode.exception_entries

    def index_at(self, offset: int) -> int:
        return bisect_right(self.offsets, offset) - 1

    def trace(self, start: int, depth: int, floor: int, stop: int | None) -> dict[int, int]:
        """Return the depth of the value stack before each instruction that `start` leads to.

        A path ends at `stop`, or when it removes one of the lowest `floor` values.
        """
        depths: dict[int, int] = {}
        pending = [(start, depth)]
        while pending:
            index, depth = pending.pop()
            if index not in depths and index != stop and depth >= floor:
                depths[index] = depth
                pending += self._successors(index, depth, floor)
        return depths

    def _successors(self, index: int, depth: int, floor: int) -> Iterator[tuple[int, int]]:
        step = self.instructions[index]
        for handler in self._handlers:
            if handler.start <= step.offset < handler.end and handler.depth >= floor:
                yield self.index_at(handler.target), handler.depth + 1 + handler.lasti
        if step.opname in self._FINAL or (step.opname == "SWAP" and depth - step.argval < floor):
            return
        effect = partial(dis.stack_effect, step.opcode, step.arg)
        if step.opcode in dis.hasjrel and step.opname != "END_ASYNC_FOR":
            yield self.index_at(step.argval), depth + effect(jump=True)
        if step.opname not in self._UNCONDITIONAL:
            yield index + 1, depth + effect(jump=False)


@lru_cache(maxsize=1024)
def loop_body(code: CodeType, offset: int) -> frozenset[int] | None:
    """Return the offsets that run on behalf of the generator which is stepped at `offset`.

    The result is the body of a loop, an empty set for `yield from`, and otherwise None. The body is
    the code that runs while the iterator is on the value stack, wherever the compiler has put it.
    """
    graph = _FlowGraph(code)
    head = graph.index_at(offset)
    step, start = graph.instructions[head], head + 1
    if step.opname == "SEND":
        start = graph.index_at(step.argval)
        while graph.instructions[head].opname in _SEND_SEQUENCE:
            head -= 1
    kind = graph.instructions[head].opname
    if kind not in ("FOR_ITER", "GET_ANEXT"):
        return frozenset() if kind in _YIELD_FROM else None
    depths = graph.trace(0, 0, 0, None)
    body = graph.trace(start, depths[start], depths[head], head)
    return frozenset().union(*(range(*graph.offsets[index : index + 2]) for index in body))
