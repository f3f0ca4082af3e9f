"""Run the lock client's tests and documented programs of earlier releases on the current client.

    python -m scripts.tests.released_callers [PYTEST_ARGUMENT...]

The test files come from the git history, and use the current nodes, fixtures and support packages.
A test whose source is the same in several releases runs only in the newest of them. If the
arguments name some of `TEST_FILES`, only those files run, with the working tree's version first.

This covers the releases from 0.3.0, and is part of the release run. Exclude a test only if it uses
a private name that is gone, or asserts behavior whose change the changelog lists.
"""

import ast
import re
import shutil
import sys
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import pytest

from testkit.releases import RELEASES, released_file

ROOT = Path(__file__).parents[2]
WORK_DIR = ROOT / ".run/callers/tests"
VERSIONS = list(RELEASES)[list(RELEASES).index("0.3.0") :]
# The files that test the lock client through its public names. A release may lack some of them.
# Tests of nodes, proxies and commands that merely use a client are left to the current suite.
TEST_FILES = (
    "distributed-lock-py/tests/unit/client/test_arguments.py",
    "distributed-lock-py/tests/unit/client/test_copies.py",
    "distributed-lock-py/tests/cluster/test_owners.py",
    "distributed-lock-py/tests/cluster/test_callers.py",
    "distributed-lock-py/tests/cluster/test_lock_objects.py",
    "distributed-lock-py/tests/cluster/test_client.py",
    "distributed-lock-py/tests/cluster/test_event_loops.py",
    "distributed-lock-py/tests/cluster/test_handovers.py",
    "distributed-lock-py/tests/cluster/test_blocking_environments.py",
    "distributed-lock-py/tests/cluster/test_rate_limiting_proxy.py",
    "distributed-lock-py/tests/sim/test_client_cases.py",
    "distributed-lock-py/tests/sim/test_client_sessions.py",
    "distributed-lock-py/tests/sim/test_many_waiters.py",
    "deploy/tests/test_blocking_parity.py",
    "deploy/tests/test_client_conventions.py",
    "deploy/tests/test_first_mistakes.py",
    "deploy/tests/test_proxy_errors.py",
)
PROGRAM_TESTS = "scripts/tests/test_released_lock_programs.py"
# The files in deploy/ cover all four services. A test's name or parameter identifies its service.
OTHER_SERVICE = re.compile(r"queue|cache|secure|store")
# A key is a file or the start of a test's ID, relative to WORK_DIR. For a test that several
# releases share, it names the newest of them.
EXCLUSIONS = {
    "0.3.0/sim/test_client_cases.py": (
        "lock_support.client_service no longer exists. 0.4.0 has the same tests with real nodes."
    ),
    "0.3.0/cluster/test_lock_objects.py::"
    "test_interleaved_blocks_in_one_thread_end_their_own_holds[options1]": (
        "Generators that were started with `next` share no hold. See CHANGELOG.md, 0.4.0."
    ),
    "0.4.0/sim/test_client_cases.py::test_delayed_release_does_not_affect_newer_hold": (
        "The server's LockNode.submit no longer exists. 0.5.0 has the same test."
    ),
    "0.4.0/sim/test_client_cases.py::test_delayed_acquire_has_no_effect_after_abort": (
        "The server's LockNode.submit no longer exists. 0.5.0 has the same test."
    ),
    "0.5.0/sim/test_client_cases.py::test_redirect_from_remote_node_to_loopback_is_not_followed": (
        "The test cuts the application off, and expects its background thread to send the acquire."
    ),
    "0.5.0/sim/test_client_sessions.py::test_sessions_wait_for_the_upgrade_of_all_members": (
        "The server's handshake.RULES_VERSION no longer exists. The test imitates nodes of 0.4.0."
    ),
    "0.7.0/cluster/test_rate_limiting_proxy.py::test_cleanups_are_not_all_sent_at_the_same_time": (
        "Its server is no node, and responds to a release with a grant, which confirms nothing."
    ),
    "0.7.0/sim/test_client_cases.py::test_delayed_acquire_has_no_effect_after_abort[True]": (
        "The test imitates a leader of 0.5.0, but the clients need 0.7.0. See CHANGELOG.md, 0.8.0."
    ),
}


def extract_tests(paths: Sequence[str]) -> list[Path]:
    """Copy the released test files to `WORK_DIR`, beside the current `conftest.py` files."""
    shutil.rmtree(WORK_DIR, ignore_errors=True)
    copies = []
    for path in map(Path, paths):
        for version in reversed(VERSIONS):
            source = released_file(version, path.as_posix())
            name = f"{version}/{path.parent.name}/{path.name}"
            if source.exists() and name not in EXCLUSIONS:
                copy = WORK_DIR / name
                copy.parent.mkdir(parents=True, exist_ok=True)
                copies.append(shutil.copy(source, copy))
                if (conftest := ROOT / path.with_name("conftest.py")).exists():
                    shutil.copy(conftest, copy.parent)
    return copies


@cache
def _definitions(path: Path) -> dict[str, ast.stmt]:
    """Return the functions, classes and constants of a module by name."""
    definitions = {}
    for statement in ast.parse(path.read_bytes()).body:
        match statement:
            case (
                ast.FunctionDef(name)
                | ast.AsyncFunctionDef(name)
                | ast.ClassDef(name)
                | ast.Assign([ast.Name(name)])
                | ast.AnnAssign(ast.Name(name))
            ):
                definitions[name] = statement
    return definitions


@cache
def _source_with_helpers(path: Path, test_name: str) -> frozenset[str]:
    """Return the code of a test and of all helpers and fixtures that it uses from its module."""
    definitions, sources, pending = _definitions(path), {}, [test_name]
    while pending:
        name = pending.pop()
        if name in definitions and name not in sources:
            sources[name] = ast.dump(definitions[name])
            for node in ast.walk(definitions[name]):
                match node:
                    case ast.Name(used_name) | ast.arg(used_name):
                        pending.append(used_name)
    return frozenset(sources.values())


def _is_for_other_service(item: pytest.Function) -> bool:
    is_from_deploy = item.path.is_relative_to(WORK_DIR) and item.path.parent.name == "tests"
    return is_from_deploy and OTHER_SERVICE.search(item.name) is not None


def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    """Drop repeated tests and those of other services, and skip the exclusions."""
    unique_items = {}
    for item in items:
        if not _is_for_other_service(item):
            source = _source_with_helpers(item.path, re.split(r"[.[]", item.getmodpath())[0])
            unique_items.setdefault((item.name, source), item)
    items[:] = unique_items.values()
    for item in items:
        for prefix, reason in EXCLUSIONS.items():
            if f"/{prefix}" in item.nodeid:
                item.add_marker(pytest.mark.skip(reason))


def main(*arguments: str) -> int:
    """Run the tests, and return pytest's exit code."""
    sys.dont_write_bytecode = False
    options = ["-q", "--tb=short", "-p", "scripts.tests.released_callers"]
    # Released tests fork and discard loops on purpose, but have no filters for those warnings.
    options += ["-Wignore:This process:DeprecationWarning", "-Wignore:coroutine method 'aclose'"]
    if named_files := [argument for argument in arguments if argument in TEST_FILES]:
        files = extract_tests(named_files)
    else:
        files = [*extract_tests(TEST_FILES), ROOT / PROGRAM_TESTS]
    return pytest.main([*options, *arguments, *map(str, files)])


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
