"""Compare a submitted file with the lab's skeleton and with the repository's solution.

Only the parts that the student writes are compared, as syntax trees. Layout, comments, docstrings
and annotations therefore make no difference.
"""

import ast
import warnings
from dataclasses import dataclass
from functools import cache
from typing import Final

from testkit.labs.catalog import LabFile
from testkit.labs.skeleton import remove_solution
from testkit.sim.loading import ROOT

# Students often write a shorter function exactly as the repository does, except for its variables'
# names. Those names are ignored only in longer functions.
_MIN_DISTINCTIVE_STATEMENTS: Final = 6


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result of comparing a submitted file with the repository's.

    Attributes:
        is_skeleton: The student has changed none of the lab's parts.
        is_solution: All of the lab's parts equal the repository's.
        copied_functions: The functions that equal the repository's, if they make up at least half
            of its solution. A smaller match can be a coincidence.
    """

    is_skeleton: bool = False
    is_solution: bool = False
    copied_functions: tuple[str, ...] = ()


class _Normalizer(ast.NodeTransformer):
    """A transformer that removes docstrings, `pass` and annotations."""

    def visit_Expr(self, node: ast.Expr) -> ast.AST | None:
        return None if isinstance(node.value, ast.Constant) else node

    def visit_Pass(self, node: ast.Pass) -> None:
        return None

    def visit_AnnAssign(self, node: ast.AnnAssign) -> ast.AST | None:
        return ast.Assign([node.target], node.value) if node.value else None


def _describe_function(function: ast.FunctionDef) -> str:
    nodes = list(ast.walk(ast.Module(function.body, [])))
    if sum(isinstance(node, ast.stmt) for node in nodes) >= _MIN_DISTINCTIVE_STATEMENTS:
        names = [node for node in nodes if isinstance(node, ast.Name)]
        variables = dict.fromkeys(name.id for name in names if isinstance(name.ctx, ast.Store))
        numbers = {variable: str(number) for number, variable in enumerate(variables)}
        for name in names:
            name.id = numbers.get(name.id, name.id)
    return "".join(map(ast.dump, function.body))


def _describe_parts(source: str, file: LabFile) -> dict[str, str]:
    """Return a normalized form of each of the lab's functions and tables, by name."""
    with warnings.catch_warnings(action="ignore"):  # The student's SyntaxWarnings.
        tree = _Normalizer().visit(ast.parse(source))
    parts = {}
    for node in ast.walk(tree):
        match node:
            case ast.FunctionDef(name=name) if name in file.functions or not file.keeps_helpers:
                parts[name] = _describe_function(node)
            case ast.Assign(targets=[ast.Name(id=name)]) if name in file.tables:
                parts[name] = ast.dump(node.value)
    return parts


@cache
def _describe_originals(file: LabFile) -> tuple[dict[str, str], dict[str, str]]:
    source = (ROOT / file.path).read_text(encoding="utf-8-sig")
    return _describe_parts(remove_solution(source, file), file), _describe_parts(source, file)


def compare(source: str, file: LabFile) -> Comparison:
    """Compare `source` with both versions of `file`."""
    skeleton, solution = _describe_originals(file)
    try:
        parts = _describe_parts(source, file)
    except SyntaxError, ValueError, RecursionError, MemoryError:
        return Comparison()  # Python cannot import the file either, which the grader reports.
    copied = tuple(
        name for name in solution if parts.get(name) == solution[name] and not file.tables
    )
    is_mostly_copied = 2 * sum(len(solution[name]) for name in copied) >= sum(
        map(len, solution.values())
    )
    return Comparison(parts == skeleton, parts == solution, copied if is_mostly_copied else ())
