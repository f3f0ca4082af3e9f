"""The section "The path of a write" in each DESIGN.md names code that exists."""

import ast
import re
from pathlib import Path

import pytest

from scripts.tests.sandbox import ROOT

PACKAGES = {
    "distributed-lock-py": "src/lock_manager",
    "queue-py": "message_queue",
    "cache-py": "mesi_cache",
    "secure-app-py": "secure_store",
}
# A function and its file, as in "`Handlers.write` ([api/routes.py](mesi_cache/api/routes.py))".
FUNCTION_AND_FILE = re.compile(r"`([\w.]+)`\s+\(\[([^]]+)\]\(([^)]+)\)\)")


def read_section(service: str) -> str:
    page = (ROOT / service / "DESIGN.md").read_text(encoding="utf-8")
    return page.partition("\n## The path of a write\n")[2].partition("\n## ")[0]


def defined_names(path: Path) -> set[str]:
    """Return the functions and classes of a module, and its methods as `Class.method`."""
    definitions = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
    names = set()
    for node in ast.parse(path.read_text(encoding="utf-8")).body:
        if isinstance(node, definitions):
            members = (member.name for member in node.body if isinstance(member, definitions))
            names |= {node.name, *(f"{node.name}.{member}" for member in members)}
    return names


@pytest.mark.parametrize("service", PACKAGES)
def test_each_step_names_functions_that_their_files_define(service: str) -> None:
    steps = re.split(r"^\d+\. ", read_section(service), flags=re.MULTILINE)[1:]
    assert steps
    for step in steps:
        functions = FUNCTION_AND_FILE.findall(step)
        assert functions, f"this step names no function: {step}"
        for name, link_text, path in functions:
            assert path == f"{PACKAGES[service]}/{link_text}"
            assert name in defined_names(ROOT / service / path), f"{path} does not define {name}"


@pytest.mark.parametrize("service", PACKAGES)
def test_quoted_classes_exist(service: str) -> None:
    """Messages such as `AppendEntries` are quoted without their file."""
    quoted_classes = set(re.findall(r"`([A-Z][a-z]\w*)`", read_section(service)))
    assert quoted_classes
    sources = (ROOT / service / PACKAGES[service]).rglob("*.py")
    code = "\n".join(path.read_text(encoding="utf-8") for path in sources)
    assert quoted_classes - set(re.findall(r"^class (\w+)", code, re.MULTILINE)) == set()
