"""A stray slash in a deny rule or in a key never lets a request through, on any route."""

import json

import pytest

from store_support.simulated_pair import SimulatedPair, simulated
from store_support.value_comparison import FROM_START

pytestmark = pytest.mark.sim

VERBS = ["read", "write", "delete", "list"]
DENIED_KEYS = ("terraform/root/key", "terraform//root/key", "terraform/./root/key")


def policy(denied_pattern: str) -> list[dict[str, object]]:
    return [
        {"pattern": "terraform/*", "verbs": VERBS},
        {"pattern": denied_pattern, "verbs": VERBS, "effect": "deny"},
    ]


async def check_denials(pair: SimulatedPair) -> None:
    """Check both nodes' routes with a token that has the role `ops`."""
    token = (await pair.request(pair.a, "POST", "/tokens", {"roles": ["ops"]})).json["token"]
    for key in (*DENIED_KEYS, "terraform/open"):
        await pair.set(pair.a, key, "hidden" if key in DENIED_KEYS else "visible")
    for node in (pair.a, pair.b):
        listing = await pair.request(node, "GET", "/list", token=token)
        assert listing.json["keys"] == ["terraform/open"]
        async with await pair.open(node, "GET", "/watch", None, FROM_START, token=token) as stream:
            assert b"hidden" not in await stream.content.readuntil(b"visible")
        for path in (
            *(f"/{route}?key={key}" for route in ("get", "history") for key in DENIED_KEYS),
            "/v1/secret/data/terraform/root/key",
            "/terraform/root/key",
            "/terraform//root/key",
        ):
            assert (await pair.request(node, "GET", path, token=token)).status == 403, path
    for key in DENIED_KEYS:
        body = {"ops": [{"op": "set", "key": key, "value": 1}]}
        assert (await pair.request(pair.a, "POST", "/txn", body, token=token)).status == 403
        check = await pair.get(pair.a, f"/policies/ops/check?verb=read&key={key}")
        assert check.json["allowed"] is False


@pytest.mark.parametrize("pattern", ["terraform/root/*", "/terraform//+/./key"])
@simulated()
async def test_stored_deny_rule_covers_every_spelling(pair: SimulatedPair, pattern: str) -> None:
    reply = await pair.request(pair.a, "PUT", "/policies/ops", {"rules": policy(pattern)})
    assert reply.status == 200
    await check_denials(pair)


@simulated()
async def test_final_slash_is_rejected_but_still_denies_in_a_file(pair: SimulatedPair) -> None:
    rules = policy("terraform/root/")
    reply = await pair.request(pair.a, "PUT", "/policies/ops", {"rules": rules})
    assert (reply.status, "'terraform/root/*'" in reply.json["detail"]) == (400, True)
    await pair.stop(pair.a, pair.b)
    for node in (pair.a, pair.b):
        pair.write_file(node, "policies.json", json.dumps({"ops": rules}))
    await pair.start()
    await check_denials(pair)


@simulated()
async def test_irregular_deny_rule_cannot_lock_the_caller_out(pair: SimulatedPair) -> None:
    rules = [
        {"pattern": "*", "verbs": ["admin"]},
        {"pattern": "/policies", "verbs": ["admin"], "effect": "deny"},
    ]
    assert (await pair.request(pair.a, "PUT", "/policies/admin", {"rules": rules})).status == 409
