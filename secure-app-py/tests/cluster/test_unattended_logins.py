"""Tests of machines that log in again and again, against a real pair on a manual clock."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from secure_store.api import adoption
from secure_store.core import token_quotas
from secure_store.core.limiter import MAX_INVALID
from secure_store.vendor.nodekit.system.files import write_private
from store_support.in_process_pair import NODES, InProcessPair, in_process_pair
from store_support.shared_pair import HttpResult
from testkit.cluster import until

pytestmark = [pytest.mark.cluster, pytest.mark.full]

OPS, ANA = "ops-0123456789abcdefghijklmn", "ana-0123456789abcdefghijklmn"
TOKENS_FILE = f"""[{{"name": "ops", "roles": ["admin"], "token": "{OPS}"}},
{{"name": "ana", "roles": ["admin"], "token": "{ANA}"}}]"""
HOUR_MS = 3_600_000


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[InProcessPair]:
    async with in_process_pair(tmp_path, OPS) as nodes:
        for node in reversed(NODES):
            write_private(tmp_path / f"tokens{node}.json", TOKENS_FILE.encode())
            (tmp_path / f"policies{node}.json").write_text("{}")
            await nodes.start(node)
        await nodes.wait_in_step()
        yield nodes


async def create_approle(pair: InProcessPair, **settings: Any) -> dict[str, str]:
    """Create the AppRole `ci` through Vault's API, and return the body of a login."""
    body = {"token_policies": "user", **settings}
    assert (await pair.send(0, OPS, "POST", "/v1/auth/approle/role/ci", body)).status == 204
    issued = (await pair.send(0, OPS, "POST", "/approles/ci/secret-ids", {})).json
    return {name: issued[name] for name in ("role_id", "secret_id")}


async def log_in(pair: InProcessPair, credentials: dict[str, str]) -> HttpResult:
    return await pair.send(0, "", "POST", "/login", credentials)


async def test_node_warns_before_the_limit_and_names_a_remedy_that_works(
    pair: InProcessPair, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    monkeypatch.setattr(token_quotas, "MAX_TOKENS_PER_APPROLE", 5)
    credentials = await create_approle(pair)
    for count in range(1, 6):
        assert (await log_in(pair, credentials)).status == 200
        warnings = (await pair.send(0, "", "GET", "/readyz")).json.get("warnings", [])
        assert any("tokens" in warning for warning in warnings) is (count >= 4)
        assert "approle:ci" not in str(warnings)
    await until(lambda: "token revoke approle:ci" in caplog.text)
    for path in ("/login", "/v1/auth/approle/login"):
        result = await pair.send(0, "", "POST", path, credentials)
        assert (result.status, "token revoke approle:ci" in str(result.json)) == (507, True)
    await pair.send(0, OPS, "DELETE", "/tokens", {"accessor": "approle:ci"})
    assert (await log_in(pair, credentials)).status == 200


async def test_oldest_batch_token_makes_room_after_a_restart(
    pair: InProcessPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(token_quotas, "MAX_TOKENS_PER_APPROLE", 5)
    credentials, tokens = await create_approle(pair, token_type="batch"), []
    for count in range(8):
        if count == 5:
            await pair.stop(0)
            await pair.start(0)
            await pair.wait_in_step()
        pair.clocks.elapsed_ms += HOUR_MS
        tokens.append((await log_in(pair, credentials)).json["token"])
    await pair.wait_in_step()
    statuses = [(await pair.send(1, token, "GET", "/whoami")).status for token in tokens]
    assert statuses == [401] * 3 + [200] * 5


async def test_vault_client_learns_that_its_token_is_invalid(pair: InProcessPair) -> None:
    credentials = await create_approle(pair, token_num_uses=1, token_ttl="1h")
    expired = (await log_in(pair, credentials)).json["token"]
    pair.clocks.elapsed_ms += HOUR_MS
    revoked, used_up = [(await log_in(pair, credentials)).json for _ in range(2)]
    await pair.send(0, OPS, "DELETE", "/tokens", {"accessor": revoked["accessor"]})
    denial = await pair.send(0, used_up["token"], "POST", "/v1/secret/data/a", {"data": {}})
    assert denial == (403, {"errors": ["permission denied"]})
    # These requests exceed the rate limit, as the agents behind a relay do after a restore.
    for token in [expired, revoked["token"], used_up["token"], "unknown"] * MAX_INVALID:
        result = await pair.send(0, token, "GET", "/v1/secret/data/a")
        assert (result.status, "* invalid token" in result.json["errors"][0]) == (403, True)
    assert (await log_in(pair, credentials)).status == 200


@pytest.mark.parametrize(
    "path", ["token/create", "approle/role/ci", "approle/role/ci/secret-id"], ids=str
)
async def test_misspelled_limit_causes_a_warning(pair: InProcessPair, path: str) -> None:
    await create_approle(pair)
    result = await pair.send(0, OPS, "POST", f"/v1/auth/{path}", {"uses": 1, "max_ttl": "1h"})
    assert "[max_ttl uses]" in result.json["warnings"][0]


async def test_adoption_continues_in_batches(
    pair: InProcessPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(adoption, "BATCH_SIZE", 2)
    await log_in(pair, await create_approle(pair))
    for _ in range(2):
        await pair.send(0, OPS, "POST", "/tokens", {"roles": ["user"]})
    body = {"accessor": "file:ops"}
    results = [(await pair.send(0, ANA, "POST", "/tokens/adopt", body)).json for _ in range(3)]
    counts = [(result["approles"], result["tokens"], result["more"]) for result in results]
    assert counts == [(1, 0, True), (0, 2, True), (0, 1, False)]
    assert (await pair.send(0, ANA, "DELETE", "/tokens", body)).status == 404
    for accessor in ("file:ana", "approle:ci", "ops", "file:\n"):
        result = await pair.send(0, ANA, "POST", "/tokens/adopt", {"accessor": accessor})
        assert result.status == 400


async def test_adopted_secret_id_keeps_its_remaining_uses(pair: InProcessPair) -> None:
    credentials = await create_approle(pair, secret_id_num_uses=3)
    await log_in(pair, credentials)
    await pair.send(0, ANA, "POST", "/tokens/adopt", {"accessor": "file:ops"})
    assert [(await log_in(pair, credentials)).status for _ in range(3)] == [200, 200, 401]
