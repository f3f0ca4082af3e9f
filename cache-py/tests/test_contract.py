"""The HTTP and startup contract that all services share, checked against the real `main.py`."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from testkit import contract
from testkit.cluster import NodeView

pytestmark = [pytest.mark.cluster, pytest.mark.full]


def flags(view: NodeView) -> list[str]:
    peers = [f"http://{view.real(peer)}" for peer in view.others()] or [view.real(view.index)]
    return [
        f"--id=node{view.index}",
        f"--addr={view.bind()}",
        f"--peers={','.join(peers)}",
        f"--data_dir={view.data_dir}",
        "--capacity=10",
    ]


SERVICE = contract.Service(
    name="cache",
    directory=Path(__file__).resolve().parents[1],
    flags=flags,
    post=("/write", {"key": "contract", "value": "x"}),
    required_fields=("key", "value"),
    string_fields=("key",),
    get="/read?key=contract",
    data="/directory?key=contract",
    raw_body_paths=("/bytes",),
    skip=("/admin/join", "/admin/leave"),
    link_path=None,  # nodekit's tests cover the peer endpoint.
)


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[contract.Target]:
    with contract.running(SERVICE, tmp_path_factory.mktemp("contract")) as running:
        yield running


# Keys may be longer than the names of the other services. test_operations.py covers their limit.
CHECKS = [check for check in contract.CHECKS if check.__name__ != "name_over_256_bytes_is_400"]


@pytest.mark.parametrize("check", CHECKS, ids=contract.name)
async def test_http_contract(check: Any, target: contract.Target) -> None:
    await check(target)


@pytest.mark.parametrize("check", contract.STARTUP, ids=contract.name)
async def test_startup_contract(check: Any, tmp_path: Path) -> None:
    await check(SERVICE, tmp_path)


@pytest.mark.cluster
@pytest.mark.full
async def test_certificate_expiry(tmp_path):
    await contract.expiry_is_reported_until_renewal(SERVICE, tmp_path)
