"""Tests that nodekit can be vendored: exact copies, relative imports and no private APIs."""

import ast
from pathlib import Path

import pytest

from vendor_nodekit import NODEKIT_DIR, expected_copies, expected_units, shipped_files

MODULES = sorted(NODEKIT_DIR / name for name in shipped_files(NODEKIT_DIR) if name.suffix == ".py")


def test_vendored_copies_match_the_original() -> None:
    for directory, expected in expected_copies().items():
        differences = shipped_files(directory).items() ^ expected.items()
        assert not {str(directory / name) for name, _ in differences}, "run `make nodekit`"


def test_units_match_the_template() -> None:
    for path, expected in expected_units().items():
        assert path.read_bytes() == expected, "run `make nodekit`"


@pytest.mark.parametrize("module", MODULES, ids=lambda path: path.stem)
def test_imports_within_the_package_are_relative(module: Path) -> None:
    for node in ast.walk(ast.parse(module.read_text("utf-8"))):
        names = [alias.name for alias in node.names] if isinstance(node, ast.Import) else []
        if isinstance(node, ast.ImportFrom) and not node.level:
            names = [str(node.module)]
        assert not [name for name in names if name.split(".")[0] == "nodekit"]


@pytest.mark.parametrize("module", MODULES, ids=lambda path: path.stem)
def test_no_private_name_of_a_dependency_is_used(module: Path) -> None:
    """A module may use a name with a leading underscore only if it also defines that name."""
    tree = ast.parse(module.read_text("utf-8"))
    assert sorted(_private_names(used_names(tree)) - _private_names(defined_names(tree))) == []


def _private_names(names: set[str]) -> set[str]:
    # os._exit and the module _thread are documented APIs.
    public_names = {"_", "_exit", "_thread"}
    return {
        name for name in names - public_names if name.startswith("_") and not name.endswith("__")
    }


def used_names(tree: ast.AST) -> set[str]:
    """Return attributes, keywords, imported names, and strings that `getattr` might receive."""
    names: set[str] = set()
    # A part of an f-string, such as the suffix in f"{name}_ms", is not a name by itself.
    f_strings = [node for node in ast.walk(tree) if isinstance(node, ast.JoinedStr)]
    fragments = {part for f_string in f_strings for part in f_string.values}
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            names.add(node.attr)
        elif isinstance(node, ast.keyword):
            names.add(node.arg or "")
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            names.add(node.value if node.value.isidentifier() and node not in fragments else "")
        elif isinstance(node, ast.Import | ast.ImportFrom):
            names.update(part for alias in node.names for part in alias.name.split("."))
            if isinstance(node, ast.ImportFrom):
                names.update((node.module or "").split("."))
    return names


def defined_names(tree: ast.AST) -> set[str]:
    """Return the names of functions, classes, variables and attributes of `self`."""
    names: set[str] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            names.add(node.name)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            names.add(node.id)
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            names.add(node.attr if ast.unparse(node.value) == "self" else "")
    return names
