"""The contract that all services share (`testkit.contract`), tested against the real `main.py`."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from testkit import contract
from testkit.cluster import NodeView, until

pytestmark = [pytest.mark.cluster, pytest.mark.full]


SERVICE_DIR = Path(__file__).resolve().parents[1]


def flags(view: NodeView) -> list[str]:
    """Return a node's flags. As in the walkthrough, only the primary is given its peer's URL."""
    argv = [f"--id=node{view.index}", f"--addr={view.bind()}", f"--data_dir={view.data_dir}"]
    if view.size == 1:
        argv.append(f"--peers={view.bind()}")
    elif view.index == 0:
        argv.append(f"--replica=https://{view.real(1)}")
    return argv


SERVICE = contract.Service(
    name="secure",
    directory=SERVICE_DIR,
    flags=flags,
    post=("/set", {"key": "contract", "value": "x"}),
    required_fields=("key", "value"),
    string_fields=("key",),
    get="/get?key=contract",
    data="/history?key=contract",
    size=2,
    scheme="https",
    headers={"Authorization": "Bearer token-admin-123"},
    skip=("/admin/promote",),
    max_body_bytes=2 << 20,
    file_flag="--tokens_file",
    link_path="/peer/stream",
)


async def wait_for_replica(target: contract.Target) -> None:
    """Wait until the replica is in step. A replica that joins late is not ready while it copies."""

    async def is_in_step() -> bool:
        return (await target.request("GET", "/status")).json["link"] == "live"

    await until(is_in_step, "the replica to catch up")


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[contract.Target]:
    with contract.running(SERVICE, tmp_path_factory.mktemp("contract")) as running:
        asyncio.run(wait_for_replica(running))
        yield running


@pytest.mark.parametrize("check", contract.CHECKS, ids=contract.name)
async def test_common_contract(check: Any, target: contract.Target) -> None:
    await check(target)


@pytest.mark.parametrize("check", contract.STARTUP, ids=contract.name)
async def test_start_and_stop(check: Any, tmp_path: Path) -> None:
    await check(SERVICE, tmp_path)


async def test_certificate_expiry(tmp_path):
    await contract.expiry_is_reported_until_renewal(SERVICE, tmp_path, "--")
