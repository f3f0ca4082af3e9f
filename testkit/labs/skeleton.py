"""Remove a lab's solution from the text of a real source file."""

import ast
from collections.abc import Iterator

from testkit.labs.catalog import LabFile

type _Edit = tuple[int, int, str]
"""The first and the last line to replace, counted from 1, and the line that replaces them."""


class SkeletonError(Exception):
    """The source no longer has the form that the catalog describes."""


def remove_solution(source: str, file: LabFile) -> str:
    """Return `source` without the parts that the student writes.

    Raises:
        SkeletonError: A function or a row is missing, or cannot be removed alone.
    """
    if not file.keeps_helpers:
        source = _remove_helpers(source, file)
    tree, lines = ast.parse(source), source.splitlines()
    edits = [*_empty_functions(tree, file), *_remove_rows(tree, lines, file)]
    for first, last, replacement in sorted(edits, reverse=True):
        lines[first - 1 : last] = [replacement]
    return "\n".join(lines) + "\n"


def _find_function(tree: ast.Module, name: str, file: LabFile) -> ast.FunctionDef:
    functions = [
        node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef) and node.name == name
    ]
    if len(functions) != 1 or not ast.get_docstring(functions[0]):
        raise SkeletonError(f"{file.path} must define {name} once, with a docstring")
    return functions[0]


def _last_line(node: ast.stmt | ast.expr) -> int:
    return node.end_lineno or node.lineno


def _remove_helpers(source: str, file: LabFile) -> str:
    """Keep the imports and the lab's functions. The module's docstring describes the helpers."""
    tree, lines = ast.parse(source), source.splitlines()
    imports = [node for node in tree.body if isinstance(node, ast.Import | ast.ImportFrom)]
    functions = [_find_function(tree, name, file) for name in file.functions]
    spans = [(imports[0], imports[-1]), *((function, function) for function in functions)]
    return "\n\n\n".join(
        "\n".join(lines[first.lineno - 1 : _last_line(last)]) for first, last in spans
    )


def _empty_functions(tree: ast.Module, file: LabFile) -> Iterator[_Edit]:
    for name in file.functions:
        function = _find_function(tree, name, file)
        docstring = function.body[0]
        body = f'raise NotImplementedError("{name} is still empty")  # TODO'
        yield _last_line(docstring) + 1, _last_line(function), " " * docstring.col_offset + body


def _remove_rows(tree: ast.Module, lines: list[str], file: LabFile) -> Iterator[_Edit]:
    tables = {
        ast.unparse(node.target): node for node in tree.body if isinstance(node, ast.AnnAssign)
    }
    for name in file.tables:
        if name not in tables:
            raise SkeletonError(f"{file.path} must define the table {name}")
        dictionaries = [node for node in ast.walk(tables[name]) if isinstance(node, ast.Dict)]
        for dictionary in dictionaries:
            for key, value in zip(dictionary.keys, dictionary.values, strict=True):
                if key is None or ast.unparse(key) not in file.rows:
                    continue
                indent = lines[key.lineno - 1][: key.col_offset]
                if indent.strip():
                    raise SkeletonError(f"{file.path}:{key.lineno}: the row needs its own line")
                yield key.lineno, _last_line(value), f"{indent}# TODO {ast.unparse(key)}"
