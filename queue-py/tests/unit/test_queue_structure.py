"""The package reads one way, and a type's name has one meaning in it."""

from __future__ import annotations

import ast
import re
from collections import Counter
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

import message_queue

PACKAGE = Path(message_queue.__file__).parent
SAME_NAMES = "message_queue.blocking"
"""On purpose: those of the asynchronous client."""


@pytest.fixture(scope="module")
def modules() -> dict[str, ast.Module]:
    found = {}
    for path in PACKAGE.rglob("*.py"):
        parts = path.relative_to(PACKAGE.parent).with_suffix("").parts
        if "nodekit" not in parts:
            found[".".join(parts).removesuffix(".__init__")] = ast.parse(path.read_bytes())
    return found


def test_no_imports_go_in_a_circle_not_even_for_types(modules: dict[str, ast.Module]) -> None:
    imports = TopologicalSorter(dict.fromkeys(modules, ()))
    for name, tree in modules.items():
        for node in ast.walk(tree):
            if isinstance(node, ast.ImportFrom) and node.module in modules:
                named = [f"{node.module}.{alias.name}" for alias in node.names]
                imports.add(name, *(its if its in modules else node.module for its in named))
    order = list(imports.static_order())  # raises CycleError, which names the circle
    assert order.index("message_queue.node.routing") < order.index("message_queue.node.node")


def test_no_two_types_share_a_name(modules: dict[str, ast.Module]) -> None:
    names: Counter[str] = Counter()
    for name, tree in modules.items():
        for node in () if name.startswith(SAME_NAMES) else tree.body:
            match node:
                case ast.ClassDef(name=its) | ast.Assign(targets=[ast.Name(id=its)]):
                    names[its] += bool(re.match("_?[A-Z][a-z]", its))
    assert names["Node"] == 1
    assert [name for name, count in names.items() if count > 1] == []
