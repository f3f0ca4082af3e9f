"""Tests of the warnings about JWT roles, against real nodes in virtual time."""

import asyncio

import pytest

from secure_store.api.credentials import jwt_verifier as verifier
from secure_store.core.access import token_quotas
from secure_store.node.node import LOGINS_PER_TURN
from store_support.jwt_issuer import ROLE, signer
from store_support.simulated_issuer import SimulatedIssuer, configure, enable_mount, log_in
from store_support.simulated_pair import simulated

pytestmark = [pytest.mark.sim, pytest.mark.full]

JWT_ROLE = "/v1/auth/jwt/role/ci"


@simulated()
async def test_node_warns_before_the_quota_and_names_a_remedy_that_works(pair, monkeypatch):
    async def has_warning():
        warnings = str((await pair.get(pair.a, "/readyz")).json.get("warnings"))
        assert "jwt/ci" not in warnings
        return "tokens" in warnings

    monkeypatch.setattr(token_quotas, "MAX_TOKENS_PER_LOGIN_ROLE", 5)
    for mount in ("jwt", "other"):
        await enable_mount(pair, mount)
    for count in range(1, 6):
        token = (await log_in(pair)).json["token"]
        assert await has_warning() is (count >= 4)
    remedy = "token revoke jwt:jwt/ci"
    await pair.until(lambda: pair.a.has_logged(remedy))
    child = await pair.request(pair.a, "POST", "/tokens/self/children", {}, token=token)
    for reply in (child, await log_in(pair)):
        assert (reply.status, remedy in str(reply.json)) == (507, True)
    assert (await log_in(pair, mount="other")).status == 200
    async with pair.client() as store:
        await store.revoke_token("jwt:jwt/ci")
    assert ((await log_in(pair)).status, await has_warning()) == (200, False)


@pytest.mark.parametrize("use", ["granted", "role's writer", "configuration's writer"])
@simulated()
async def test_node_names_a_jwt_role_that_depends_on_an_undefined_role(pair, use):
    await enable_mount(pair)
    rules = [{"pattern": "*", "verbs": ["admin", "read", "list"]}]
    await pair.request(pair.a, "PUT", "/policies/team", {"rules": rules})
    token = (await pair.request(pair.a, "POST", "/tokens", {"roles": ["team"]})).json["token"]
    if use == "granted":
        await pair.request(pair.a, "POST", JWT_ROLE, {"token_policies": "team"})
    elif use == "role's writer":
        await pair.request(pair.a, "POST", JWT_ROLE, ROLE, token=token)
    else:
        await configure(pair, token=token)
    await pair.request(pair.a, "DELETE", "/tokens/self", token=token)
    await asyncio.sleep(1)
    assert not pair.a.has_logged("does not exist")
    assert (await pair.request(pair.a, "DELETE", "/policies/team")).status == 200
    await pair.until(lambda: pair.a.has_logged("jwt:jwt/ci depends on it"), 0.6)
    assert pair.a.has_logged("the role 'team' does not exist")


@simulated()
async def test_misspelled_role_causes_a_warning_in_the_response(pair):
    await enable_mount(pair)
    reply = await pair.request(pair.a, "POST", JWT_ROLE, {"token_policies": "usre"})
    assert "usre" in reply.json["warnings"][0]


@simulated()
async def test_burst_of_logins_is_verified_a_few_at_a_time(pair, monkeypatch):
    issuer = await SimulatedIssuer.start(pair)
    issuer.key_ids, issuer.delay_s = ["second"], 1  # All logins then resume at the same time.
    check_signature, in_this_iteration, counts = verifier.check_signature, [], []

    def count_and_check(*args):
        in_this_iteration.append(args)
        counts.append(len(in_this_iteration))
        pair.loop.call_soon(in_this_iteration.pop)
        return check_signature(*args)

    monkeypatch.setattr(verifier, "check_signature", count_and_check)
    replies = await asyncio.gather(*(log_in(pair, "second") for _ in range(50)))
    assert {reply.status for reply in replies} == {200}
    assert max(counts) == LOGINS_PER_TURN
    assert not pair.a.has_logged("jwt_mounts/")  # An internal key means nothing to an operator.


@simulated()
async def test_value_of_a_rejected_claim_is_not_audited(pair):
    await enable_mount(pair)
    await pair.request(pair.a, "POST", JWT_ROLE, {"bound_claims": {"email": "ci@example.com"}})
    body = {"role": "ci", "jwt": signer().sign(email="ada@example.com")}
    reply = await pair.request(pair.a, "POST", "/login", body, token="")
    assert reply.json["detail"].endswith('the JWT has "ada@example.com"')
    entry = pair.audit_entries(pair.a)[-1]
    assert entry["detail"].startswith('the claim "email" has no value')
    assert "ada@" not in str(entry)
