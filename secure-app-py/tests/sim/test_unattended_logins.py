"""Tests of machines that log in again and again, against real nodes in virtual time."""

import asyncio
from typing import Any

import pytest

from secure_store.api.credentials import adoption
from secure_store.core.access import token_quotas
from secure_store.core.access.limiter import MAX_INVALID
from store_support.simulated_pair import Reply, SimulatedPair, simulated

pytestmark = [pytest.mark.sim, pytest.mark.full]

ANA = "ana"
HOUR_MS = 3_600_000


def add_second_admin(pair: SimulatedPair) -> None:
    for node in pair.nodes:
        pair.write_tokens(node, {ANA: "admin"})
        node.send_sighup()


async def create_approle(pair: SimulatedPair, **settings: Any) -> dict[str, str]:
    """Create the AppRole `ci` through Vault's API, and return the body of a login."""
    body = {"token_policies": "user", **settings}
    assert (await pair.request(pair.a, "POST", "/v1/auth/approle/role/ci", body)).status == 204
    issued = (await pair.request(pair.a, "POST", "/approles/ci/secret-ids", {})).json
    return {name: issued[name] for name in ("role_id", "secret_id")}


async def log_in(pair: SimulatedPair, credentials: dict[str, str]) -> Reply:
    return await pair.request(pair.a, "POST", "/login", credentials, token="")


@simulated()
async def test_node_warns_before_the_limit_and_names_a_remedy_that_works(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(token_quotas, "MAX_TOKENS_PER_LOGIN_ROLE", 5)
    credentials = await create_approle(pair)
    for count in range(1, 6):
        assert (await log_in(pair, credentials)).status == 200
        warnings = (await pair.request(pair.a, "GET", "/readyz", token="")).json.get("warnings", [])
        assert any("tokens" in warning for warning in warnings) is (count >= 4)
        assert "approle:ci" not in str(warnings)
    await pair.until(lambda: pair.a.has_logged("token revoke approle:ci"))
    for path in ("/login", "/v1/auth/approle/login"):
        result = await pair.request(pair.a, "POST", path, credentials, token="")
        assert (result.status, "token revoke approle:ci" in str(result.json)) == (507, True)
    await pair.request(pair.a, "DELETE", "/tokens", {"accessor": "approle:ci"})
    assert (await log_in(pair, credentials)).status == 200


@simulated(is_started=False)
async def test_oldest_batch_token_makes_room_after_a_restart(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(token_quotas, "MAX_TOKENS_PER_LOGIN_ROLE", 5)
    clocks = pair.freeze_cluster_time()
    await pair.start()
    credentials, tokens = await create_approle(pair, token_type="batch"), []
    for count in range(8):
        if count == 5:
            await pair.stop(pair.a)
            await pair.start()
        clocks.elapsed_ms += HOUR_MS
        tokens.append((await log_in(pair, credentials)).json["token"])
    statuses = [
        (await pair.request(pair.b, "GET", "/whoami", token=token)).status for token in tokens
    ]
    assert statuses == [401] * 3 + [200] * 5


@simulated(is_started=False)
async def test_vault_client_learns_that_its_token_is_invalid(pair: SimulatedPair) -> None:
    clocks = pair.freeze_cluster_time()
    await pair.start()
    credentials = await create_approle(pair, token_num_uses=1, token_ttl="1h")
    expired = (await log_in(pair, credentials)).json["token"]
    clocks.elapsed_ms += HOUR_MS
    revoked, used_up = [(await log_in(pair, credentials)).json for _ in range(2)]
    await pair.request(pair.a, "DELETE", "/tokens", {"accessor": revoked["accessor"]})
    denial = await pair.request(
        pair.a, "POST", "/v1/secret/data/a", {"data": {}}, token=used_up["token"]
    )
    assert (denial.status, denial.json) == (403, {"errors": ["permission denied"]})
    # These requests exceed the rate limit, as the agents behind a relay do after a restore.
    for token in [expired, revoked["token"], used_up["token"], "unknown"] * MAX_INVALID:
        result = await pair.request(pair.a, "GET", "/v1/secret/data/a", token=token)
        assert (result.status, "* invalid token" in result.json["errors"][0]) == (403, True)
    assert (await log_in(pair, credentials)).status == 200


@pytest.mark.parametrize(
    "path", ["token/create", "approle/role/ci", "approle/role/ci/secret-id"], ids=str
)
@simulated()
async def test_misspelled_limit_causes_a_warning(pair: SimulatedPair, path: str) -> None:
    await create_approle(pair)
    result = await pair.request(pair.a, "POST", f"/v1/auth/{path}", {"uses": 1, "max_ttl": "1h"})
    assert "[max_ttl uses]" in result.json["warnings"][0]


@simulated()
async def test_adoption_continues_in_batches(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(adoption, "BATCH_SIZE", 2)
    add_second_admin(pair)
    await log_in(pair, await create_approle(pair))
    for _ in range(2):
        await pair.request(pair.a, "POST", "/tokens", {"roles": ["user"]})
    body = {"accessor": "file:ops"}
    results = [
        (await pair.request(pair.a, "POST", "/tokens/adopt", body, token=ANA)).json
        for _ in range(3)
    ]
    counts = [(result["approles"], result["tokens"], result["more"]) for result in results]
    assert counts == [(1, 0, True), (0, 2, True), (0, 1, False)]
    assert (await pair.request(pair.a, "DELETE", "/tokens", body, token=ANA)).status == 404
    for accessor in ("file:ana", "approle:ci", "ops", "file:\n"):
        result = await pair.request(
            pair.a, "POST", "/tokens/adopt", {"accessor": accessor}, token=ANA
        )
        assert result.status == 400


@simulated()
async def test_adopted_secret_id_keeps_its_remaining_uses(pair: SimulatedPair) -> None:
    add_second_admin(pair)
    credentials = await create_approle(pair, secret_id_num_uses=3)
    await log_in(pair, credentials)
    await pair.request(pair.a, "POST", "/tokens/adopt", {"accessor": "file:ops"}, token=ANA)
    assert [(await log_in(pair, credentials)).status for _ in range(3)] == [200, 200, 401]


@simulated()
async def test_failed_logins_only_delay_that_role_id(pair: SimulatedPair) -> None:
    async def time_login(credentials: dict[str, str]) -> tuple[int, int]:
        before_s = pair.loop.time()
        return (await log_in(pair, credentials)).status, round(pair.loop.time() - before_s)

    guessed = await create_approle(pair)
    wrong = {**guessed, "secret_id": "wrong"}
    await pair.request(pair.a, "PUT", "/approles/other", {"roles": ["user"]})
    issued = (await pair.request(pair.a, "POST", "/approles/other/secret-ids", {})).json
    other = {name: issued[name] for name in guessed}
    started_s = pair.loop.time()
    for _ in range(MAX_INVALID):
        assert await time_login(guessed) == (200, 0)
        assert await time_login(wrong) == (401, 0)
    assert await time_login(wrong) == (429, 1)
    assert await time_login(guessed) == (200, 1)
    assert await time_login(other) == (200, 0)
    await asyncio.sleep(started_s + 10.04 - pair.loop.time())  # The first failure has expired.
    assert await time_login(guessed) == (200, 0)


@simulated()
async def test_successful_logins_are_not_limited(pair: SimulatedPair) -> None:
    credentials = await create_approle(pair)
    assert {(await log_in(pair, credentials)).status for _ in range(400)} == {200}
