"""Retries of writes whose responses are cached under either scope hash, in virtual time."""

import asyncio
import hmac

import pytest
from msgspec.structs import replace

from secure_store.core.keyspace.idempotency import GROUP_BYTES, ScopeHasher
from secure_store.core.keyspace.plan import Idempotency
from secure_store.storage.writer.backlog import MAX_DELAY_S
from store_support.legacy_responses import store_legacy_responses
from store_support.simulated_pair import SimulatedPair, simulated

pytestmark = pytest.mark.sim

RETRY = {"Idempotency-Key": "0a1b2c3d-one"}
TO_CHANGE = Idempotency.to_change


def test_hashes_are_stable_and_groups_share_a_prefix() -> None:
    hasher = ScopeHasher(b"k" * 32)
    first, other, second = (hasher.hash("me", key) for key in ("12345678a", "x", "12345678b"))
    assert first.plain == hmac.digest(b"k" * 32, b"idempotency\0me\x0012345678a", "sha256")
    # Stored responses must still be found after an upgrade, so neither hash may ever change.
    group = hmac.digest(b"k" * 32, b"idempotency group\x0012345678", "sha256")
    assert first.grouped == group[:8] + first.plain[8:]
    assert first.grouped[:GROUP_BYTES] == second.grouped[:GROUP_BYTES]
    assert first.grouped[:GROUP_BYTES] != other.grouped[:GROUP_BYTES]
    assert len({first.grouped, second.grouped, hasher.hash("you", "12345678a").grouped}) == 3


@pytest.mark.parametrize("delay_s", [0, 2 * MAX_DELAY_S], ids=["in_memory", "in_table"])
@pytest.mark.parametrize("is_grouped", [False, True])
@simulated()
async def test_retry_finds_response_under_either_hash(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch, is_grouped: bool, delay_s: float
) -> None:
    a, b = pair.nodes
    with monkeypatch.context() as patch:
        if not is_grouped:  # Releases up to 0.5.0 have stored such responses.
            store_legacy_responses(patch, "plain")
        assert (await pair.set(a, "k", 1, RETRY)).status == 200
    await asyncio.sleep(delay_s)
    assert (await pair.set(a, "k", 1, RETRY)).headers["Idempotent-Replay"] == "true"
    assert (await pair.set(a, "k", 2, RETRY)).status == 422
    assert (await pair.promote(b)).status == 200
    await pair.until_ready()
    retry = await pair.set(b, "k", 1, RETRY)
    assert (retry.headers["Idempotent-Replay"], retry.headers["ETag"]) == ("true", '"1"')


@pytest.mark.parametrize("delay_s", [0, 2 * MAX_DELAY_S], ids=["in_memory", "in_table"])
@simulated()
async def test_key_cannot_be_reused_with_another_method(
    pair: SimulatedPair, delay_s: float
) -> None:
    for path, body, method, other_method in (
        ("/v1/secret/data/k", {"data": {"a": 1}}, "POST", "PATCH"),
        ("/policies/app", {"rules": []}, "PUT", "DELETE"),
        ("/terraform/prod", {"ID": "run-1"}, "LOCK", "UNLOCK"),
    ):
        headers = {"Idempotency-Key": path}
        assert (await pair.request(pair.a, method, path, body, headers)).status == 200
        await asyncio.sleep(delay_s)
        other_body = {} if other_method == "DELETE" else body
        assert (await pair.request(pair.a, other_method, path, other_body, headers)).status == 422
        assert (await pair.request(pair.a, method, path, body, headers)).status == 200


@simulated()
async def test_response_without_an_action_is_replayed(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:  # Release 0.5.0 stores no action.
        patch.setattr(Idempotency, "to_change", lambda *args: replace(TO_CHANGE(*args), action=""))
        assert (await pair.set(pair.a, "k", 1, RETRY)).status == 200
    assert (await pair.set(pair.a, "k", 1, RETRY)).headers["Idempotent-Replay"] == "true"


@simulated()
async def test_only_a_writer_can_use_up_an_idempotency_key(pair: SimulatedPair) -> None:
    async def cancel(headers: dict[str, str], **options: str) -> int:
        return (await pair.request(pair.a, "POST", "/txn", {"ops": []}, headers, **options)).status

    reader = await pair.request(pair.a, "POST", "/tokens", {"roles": ["user"]})
    assert await cancel({}) == 400
    assert await cancel(RETRY, token=reader.json["token"]) == 403
    assert await cancel(RETRY) == 200
    assert (await pair.set(pair.a, "k", 1, RETRY)).status == 422
