"""Tests that the contract checks fail against a node that does not implement the contract."""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from testkit import contract
from testkit.cluster import NodeView

pytestmark = [pytest.mark.cluster, pytest.mark.full]

SERVICE: Final = contract.Service(
    name="echo",
    directory=Path(__file__).parent,
    main="echo_node.py",
    flags=lambda view: ["--addr", view.bind(), "--data_dir", str(view.data_dir)],
    post=("/echo", {"text": "x"}),
    required_fields=("text",),
    string_fields=("text",),
    get="/readyz",
    data="/readyz",
    size=1,
    link_path=None,
)
# Checks that even the echo node passes, or that do not apply to it.
EXCLUDED_CHECKS: Final = (
    "example_requests_succeed",
    "content_type_is_ignored",
    "unusual_text_is_never_500",
    "malformed_peer_frames_are_harmless",
    "unauthenticated_peers_are_rejected",
    "missing_token_is_401",
    "peer_list_without_self_is_rejected",
    # The next two checks wait for /healthz, which the echo node lacks, so they would only time out.
    "data_dir_of_other_node_is_rejected",
    "service_runs_standalone",
)


def _expected_to_fail(checks: tuple[Any, ...]) -> list[Any]:
    return [check for check in checks if contract.name(check) not in EXCLUDED_CHECKS]


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[contract.Target]:
    with contract.running(SERVICE, tmp_path_factory.mktemp("contract")) as running_target:
        yield running_target


@pytest.mark.parametrize("check", _expected_to_fail(contract.CHECKS), ids=contract.name)
async def test_check_fails_on_echo_node(check: Any, target: contract.Target) -> None:
    with pytest.raises(AssertionError):
        await check(target)


@pytest.mark.parametrize("check", _expected_to_fail(contract.STARTUP), ids=contract.name)
async def test_startup_check_fails_on_echo_node(
    check: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # One check waits for an exit that never happens, so shorten the timeout.
    monkeypatch.setattr(contract.startup, "EXIT_TIMEOUT_S", 2.0)
    with pytest.raises(AssertionError):
        await check(SERVICE, tmp_path)


def test_with_flag_handles_both_syntaxes() -> None:
    with_flag = contract.startup._with_flag
    assert with_flag(["--id", "a", "--x=1"], "--id", "b") == ["--id", "b", "--x=1"]
    assert with_flag(["--id", "a", "--x=1"], "--x", "2") == ["--id", "a", "--x=2"]
    assert with_flag([sys.executable], "--new", "1") == [sys.executable, "--new=1"]


def test_check_names_are_unique() -> None:
    names = [contract.name(check) for check in (*contract.CHECKS, *contract.STARTUP)]
    assert len(set(names)) == len(names)


def test_command_includes_the_node_flags() -> None:
    view = NodeView(0, 1, Path("d"), {(0, "http"): "127.0.0.1:1"}, {})
    assert SERVICE.command(view)[2:4] == ["--addr", "127.0.0.1:1"]
