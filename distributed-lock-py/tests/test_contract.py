"""Tests of the contract that all four services share, run against the real `main.py`."""

from pathlib import Path

import pytest

from lock_support.cluster import ELECTION_TIMEOUT_MS
from testkit import contract
from testkit.cluster import NodeView

pytestmark = pytest.mark.full

SERVICE_DIR = Path(__file__).resolve().parents[1]


def flags(view: NodeView) -> list[str]:
    return [
        f"--id=node{view.index + 1}",
        f"--raft_addr={view.bind('raft')}",
        f"--http_addr={view.bind('http')}",
        f"--peers={','.join(view.real_addresses('raft'))}",
        f"--peer_http_addrs={','.join(view.real_addresses('http'))}",
        f"--data_dir={view.data_dir}",
        f"--election_timeout_ms={ELECTION_TIMEOUT_MS}",
    ]


SERVICE = contract.Service(
    name="lock",
    directory=SERVICE_DIR,
    main="src/main.py",
    flags=flags,
    channels=("http", "raft"),
    post=("/acquire", {"lock_name": "contract", "client_id": "contract"}),
    required_fields=("lock_name", "client_id"),
    string_fields=("lock_name", "client_id"),
    get="/locks/contract",
    data="/locks/contract",
    skip=("/admin/members", "/admin/transfer"),
    peers_flag="--peers",
    link_path="/raft/link",
)


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    with contract.running(SERVICE, tmp_path_factory.mktemp("contract")) as target:
        yield target


@pytest.mark.cluster
@pytest.mark.parametrize("check", contract.CHECKS, ids=contract.name)
async def test_common_contract(check, target):
    await check(target)


@pytest.mark.cluster
@pytest.mark.parametrize("check", contract.STARTUP, ids=contract.name)
async def test_start_and_stop(check, tmp_path):
    await check(SERVICE, tmp_path)


@pytest.mark.cluster
async def test_openapi_describes_the_fields_of_a_refusal(target):
    async with target.cluster.client(0, {"X-Forward": "true"}) as client:
        document = (await client.get("/openapi.json")).json
        schema = document["components"]["schemas"]["Error"]
        for client_id in ("ann", "bob"):
            body = {"lock_name": "typed", "client_id": client_id, "wait_ms": 0}
            held = await client.post("/acquire", body)
        lost = await client.post("/keepalive", {"client_id": "bob", "fencing_tokens": {"typed": 1}})
    assert {*held.json, "lost", "cycle"} <= set(schema["properties"])
    assert {held.json["status"], lost.json["status"]} <= set(schema["properties"]["status"]["enum"])
    assert schema["required"] == ["error"]
    # openapi-fetch offers only the fields that all media types of a response have in common.
    for content in document["paths"]["/acquire"]["post"]["responses"]["409"]["content"].values():
        assert content["schema"] == {"$ref": "#/components/schemas/Error"}


@pytest.mark.cluster
@pytest.mark.full
async def test_certificate_expiry(tmp_path):
    await contract.expiry_is_reported_until_renewal(SERVICE, tmp_path)
