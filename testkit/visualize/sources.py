"""Read the source of a traced function, and find the rows of the tables that it looks up."""

import ast
import linecache
import sys
import textwrap
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import FrameType
from typing import Any, Final, get_args

from testkit.sim.loading import ROOT
from testkit.visualize.recording import Source

_MAX_HANDLED_TYPES: Final = 4  # A function that takes a larger union only dispatches.


@dataclass(frozen=True, slots=True, eq=False)
class Function:
    """The facts about a function that follow from its source.

    Attributes:
        is_auxiliary: Whether it is a constructor, a property or part of a message format.
        weights: For the first line of each statement, how much the statement decides.
        parameter_types: The names in the annotations of its parameters.
        constants: Each constant that it mentions, such as `Event.INV`, with the line.
        lookups: For each line that reads `TABLE[state, event]`, the table's name and the key.
    """

    source: Source
    is_auxiliary: bool
    weights: Mapping[int, int]
    parameter_types: frozenset[str]
    constants: tuple[tuple[int, object], ...]
    lookups: Mapping[int, tuple[str, ast.Tuple]]


@dataclass(frozen=True, slots=True)
class TableRow:
    """A row of a transition table, and the event that selects it."""

    source: Source
    event: object


@cache
def _parse(file: str) -> ast.Module:
    return ast.parse("".join(linecache.getlines(file)))


@cache
def _index_functions(file: str) -> dict[tuple[str, int], ast.FunctionDef]:
    """Return a file's functions by name and first line, which is that of the first decorator."""
    return {
        (node.name, node.decorator_list[0].lineno if node.decorator_list else node.lineno): node
        for node in ast.walk(_parse(file))
        if isinstance(node, ast.FunctionDef)
    }


def _read_source(name: str, file: str, first_line: int, last_line: int | None) -> Source:
    path = Path(file).resolve()
    label = path.relative_to(ROOT).as_posix() if path.is_relative_to(ROOT) else path.name
    text = "".join(linecache.getlines(file)[first_line - 1 : last_line])
    return Source(name, label, first_line, textwrap.dedent(text).rstrip())


def read_function(frame: FrameType) -> Function | None:
    """Describe the function that runs in `frame`. Return None for a lambda or generated code."""
    code = frame.f_code
    node = _index_functions(code.co_filename).get((code.co_name, code.co_firstlineno))
    if node is None:
        return None
    return Function(
        _read_source(code.co_qualname, code.co_filename, code.co_firstlineno, node.end_lineno),
        is_auxiliary=node.name.startswith("__")
        or any(ast.unparse(item).endswith("property") for item in node.decorator_list)
        or Path(code.co_filename).stem == "messages",
        weights=_weigh_lines(node),
        parameter_types=frozenset(_find_parameter_types(node, frame.f_globals)),
        constants=tuple(
            (item.lineno, _evaluate(item, frame.f_globals))
            for item in ast.walk(node)
            if isinstance(item, ast.Attribute) and item.attr.isupper()
        ),
        lookups=dict(_find_lookups(node)),
    )


def _find_parameter_types(function: ast.FunctionDef, names: Mapping[str, Any]) -> Iterator[str]:
    for node in ast.walk(function.args):
        if isinstance(node, ast.Name):
            yield node.id
            members = get_args(names.get(node.id))
            if len(members) <= _MAX_HANDLED_TYPES:
                yield from (member.__name__ for member in members if isinstance(member, type))


def _weigh_lines(function: ast.FunctionDef) -> Counter[int]:
    """Give each statement one point, and another if it starts a branch or changes the state."""
    weights = Counter[int]()
    for node in ast.walk(function):
        match node:
            case ast.If(test=ast.Call(func=ast.Name("isinstance"))) | ast.Match():
                pass  # Dispatching on a type only selects the function that decides.
            case ast.If(body=[first, *_]):
                weights.update((node.lineno, first.lineno))
            case ast.Assign([ast.Attribute()]) | ast.Expr(ast.Call()):
                weights[node.lineno] += 2
            case ast.stmt():
                weights[node.lineno] += 1
            case _:
                pass
    return weights


def _find_lookups(function: ast.FunctionDef) -> Iterator[tuple[int, tuple[str, ast.Tuple]]]:
    for node in ast.walk(function):
        match node:
            case ast.Subscript(ast.Name(name), ast.Tuple([_, _]) as key) | ast.Call(
                ast.Attribute(ast.Name(name), "get"), [ast.Tuple([_, _]) as key]
            ) if name.isupper():
                yield key.lineno, (name, key)
            case _:
                pass


def _evaluate(node: ast.expr | None, names: Mapping[str, Any]) -> Any:
    """Return the value of a dotted name, or None for any other expression."""
    match node:
        case ast.Name(name):
            return names.get(name)
        case ast.Attribute(owner, attribute):
            return getattr(_evaluate(owner, names), attribute, None)
        case _:
            return None


def read_table_row(frame: FrameType, table: str, key: ast.Tuple) -> TableRow | None:
    """Return the row of a transition table that the current line of `frame` looks up.

    The table must be written as `{state: {event: row}}` in the module that defines the states.
    """
    names = {**frame.f_globals, **frame.f_locals}
    state, event = (_evaluate(part, names) for part in key.elts)
    module_names = vars(sys.modules[type(state).__module__])
    if table not in module_names:
        return None
    file = module_names["__file__"]
    dictionaries = dict(_find_dictionaries(_parse(file)))

    def find(node: ast.expr | None, member: object) -> ast.expr | None:
        """Return the expression that a dictionary has for a key. The last entry wins."""
        match node:
            case ast.Name(name) | ast.Call(ast.Name("dict"), [ast.Name(name)]):
                return find(dictionaries.get(name), member)
            case ast.Dict(keys, values):
                for entry_key, value in zip(reversed(keys), reversed(values), strict=True):
                    if entry_key is None and (unpacked := find(value, member)):
                        return unpacked
                    if _evaluate(entry_key, module_names) is member:
                        return value
            case _:
                pass
        return None

    for dictionary in dictionaries.values():
        if row := find(find(dictionary, state), event):
            name = f"state {state}, event {event}"
            return TableRow(_read_source(name, file, row.lineno, row.end_lineno), event)
    return None


def _find_dictionaries(module: ast.Module) -> Iterator[tuple[str, ast.Dict]]:
    for statement in module.body:
        match statement:
            case ast.Assign([ast.Name(name)], ast.Dict() as value) | ast.AnnAssign(
                ast.Name(name), _, ast.Dict() as value
            ):
                yield name, value
            case _:
                pass
