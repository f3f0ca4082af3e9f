"""Tests of a client that has logged in from a JWT file, against real nodes in virtual time."""

import asyncio
from contextlib import aclosing, asynccontextmanager

import pytest

from secure_store import Unauthenticated, Unavailable
from secure_store.client import _login
from store_support.jwt_issuer import ROLE, signer
from store_support.simulated_issuer import enable_mount
from store_support.simulated_pair import simulated

pytestmark = [pytest.mark.sim, pytest.mark.full]

TTL_S = 6
ROLE_PATH = "/v1/auth/jwt/role/ci"
SHORT_ROLE = {**ROLE, "token_policies": "admin", "token_ttl": TTL_S}


@asynccontextmanager
async def logged_in(pair, **options):
    await enable_mount(pair)
    await pair.request(pair.a, "POST", ROLE_PATH, SHORT_ROLE)
    await pair.set(pair.a, "k", 0)
    (pair.root / "jwt").write_text(signer().sign())
    async with pair.client(**options) as store:
        await store.login_jwt("ci", jwt_file=pair.root / "jwt")
        yield store


async def count_logins(pair):
    await asyncio.sleep(0.11)  # Every entry is written within 0.1 s.
    return sum(entry["action"] == "login" for entry in pair.audit_entries(pair.a))


def hold_logins(store, monkeypatch):
    """Make the client's logins wait until the returned event is set."""
    may_continue, request_token = asyncio.Event(), store._request_token

    async def wait_and_request(**credentials):
        await may_continue.wait()
        return await request_token(**credentials)

    monkeypatch.setattr(store, "_request_token", wait_and_request)
    return may_continue


async def revoke_tokens(pair):
    async with pair.client() as admin:
        await admin.revoke_token("jwt:jwt/ci")


@simulated()
async def test_one_login_serves_a_burst_and_a_watch(pair):
    async with logged_in(pair) as store, aclosing(store.watch()) as changes:
        await store.get("k")
        for number in range(3):
            await asyncio.sleep(TTL_S)
            await pair.set(pair.a, "k", number)
            change, *_ = await asyncio.gather(anext(changes), *(store.get("k") for _ in range(200)))
            assert (change.kind, change.value) == ("set", number)
        await revoke_tokens(pair)
        results = await asyncio.gather(*(store.set("n", 1) for _ in range(200)))
        assert sorted(result.version for result in results) == list(range(1, 201))
        assert await count_logins(pair) == 5
        await revoke_tokens(pair)
        assert await store.ask(pair.urls[0], "GET", "/status")


@simulated()
async def test_waiting_call_takes_over_from_a_canceled_one(pair, monkeypatch):
    async with logged_in(pair) as store:
        await asyncio.sleep(TTL_S)
        may_log_in = hold_logins(store, monkeypatch)
        first = asyncio.create_task(store.set("n", 1))
        await asyncio.sleep(0.1)
        second = asyncio.create_task(store.set("n", 1))
        await asyncio.sleep(0.1)
        first.cancel()
        may_log_in.set()
        assert (await second).version == 1


@simulated()
async def test_closing_the_client_ends_the_calls_that_wait_for_a_login(pair, monkeypatch):
    async with logged_in(pair) as store:
        await asyncio.sleep(TTL_S)
        may_log_in = hold_logins(store, monkeypatch)
        calls = asyncio.gather(*(store.set("n", 1) for _ in range(3)), return_exceptions=True)
        await asyncio.sleep(0.1)
    may_log_in.set()
    async with asyncio.timeout(1):
        assert {(type(error), error.definite) for error in await calls} == {(Unavailable, True)}


async def start_write_without_response(pair, store):
    """Return a write that has committed. Its responses are lost until `net.heal()`."""
    pair.loop.net.reset(lambda connection: connection.client.process is None)
    await asyncio.sleep(0.01)
    caller = pair.loop.process("caller")
    await caller.spawn(store.set("k", 1))
    for node in pair.nodes:
        pair.loop.net.blackhole_between(node.name, caller.name, one_way=True)
    write = caller.spawn(store.set("n", 1))
    await asyncio.sleep(0.05)
    assert await pair.read(pair.a, "n") == 1
    return write


@simulated()
async def test_write_with_unknown_outcome_is_not_repeated_with_a_new_token(pair):
    async with logged_in(pair) as store:
        write = await start_write_without_response(pair, store)
        await revoke_tokens(pair)
        await store.get("k")  # This replaces the token while the write is still being retried.
        pair.loop.net.reset()
        pair.loop.net.heal()
        with pytest.raises(Unauthenticated) as raised:
            await write
        assert (raised.value.definite, (await store.get("n")).version) == (False, 1)


@simulated()
async def test_token_that_is_used_up_is_replaced_without_a_pause(pair):
    async with logged_in(pair) as store:
        await pair.request(pair.a, "POST", ROLE_PATH, {"token_num_uses": 2})
        await revoke_tokens(pair)
        started_s = pair.loop.time()
        for _ in range(6):
            await store.get("k")
        assert pair.loop.time() - started_s < 1


@simulated()
async def test_deleted_role_ends_the_access_with_few_logins(pair):
    async with logged_in(pair) as store:
        await pair.request(pair.a, "DELETE", ROLE_PATH)
        started_s = pair.loop.time()
        while pair.loop.time() < started_s + 2.5:
            calls = store.get("k"), store.set("k", 1), anext(store.watch())
            for error in await asyncio.gather(*calls, return_exceptions=True):
                assert (type(error), "no role of that name" in str(error)) == (
                    Unauthenticated,
                    True,
                )
            await asyncio.sleep(0.1)
        assert await count_logins(pair) == 1 + 3
        await pair.request(pair.a, "POST", ROLE_PATH, SHORT_ROLE)
        await asyncio.sleep(1)
        assert (await store.get("k")).value == 0


@simulated()
async def test_later_call_repeats_a_login_that_has_failed(pair):
    async with logged_in(pair, timeout=3) as store:
        file = pair.root / "jwt"
        file.unlink()
        await asyncio.sleep(TTL_S - 1)
        await store.set("k", 1)  # The token is still valid.
        await asyncio.sleep(1)
        with pytest.raises(Unauthenticated, match="No such file"):
            await store.get("k")
        file.write_text(signer().sign(exp=1))
        with pytest.raises(Unauthenticated, match="has expired"):
            await store.get("k")
        file.write_text(signer().sign())
        await pair.stop(pair.a)
        with pytest.raises(Unavailable, match="log in again"):
            await store.ask(pair.urls[1], "GET", "/status")
        await pair.start()
        assert (await store.get("k")).value == 1


@pytest.mark.parametrize("idle_s", [0, TTL_S])
@pytest.mark.parametrize("ending", ["revocation", "another login"])
@simulated()
async def test_login_is_not_repeated_after_it_has_ended(pair, ending, idle_s):
    async with logged_in(pair) as store:
        await revoke_tokens(pair)
        await store.get("k")
        await asyncio.sleep(idle_s)
        if ending == "revocation":
            await store.revoke_self()
        else:
            await store.login_jwt("ci", jwt=signer().sign())
            await asyncio.sleep(TTL_S)
        with pytest.raises(Unauthenticated):
            await store.get("k")


@simulated()
async def test_token_that_the_program_renews_is_not_replaced(pair):
    async with logged_in(pair) as store:
        for _ in range(3):
            await asyncio.sleep(TTL_S - 1)
            await store.renew_self()
            await store.set("k", 1)
        assert await count_logins(pair) == 1


@simulated()
async def test_watch_outlasts_an_expiry_while_the_primary_is_down(pair):
    async with logged_in(pair, timeout=3) as store, aclosing(store.watch()) as changes:
        await store.get("k")
        change = asyncio.ensure_future(anext(changes))
        await pair.stop(pair.a)
        await asyncio.sleep(3 * TTL_S)
        await pair.set(await pair.start(), "k", 1)
        assert (await change).value == 1


@simulated()
async def test_renewal_fails_once_the_returned_token_has_ended(pair):
    async with logged_in(pair) as store:
        await revoke_tokens(pair)
        for _ in range(2):  # Before and after the client has replaced the token.
            with pytest.raises(Unauthenticated):
                await store.renew_self()
            await store.get("k")
        await store.login_jwt("ci", jwt_file=pair.root / "jwt")
        assert await store.renew_self()


@pytest.mark.parametrize("is_replaced_earlier", [False, True])
@simulated()
async def test_idempotency_key_of_an_ended_token_is_reported(pair, is_replaced_earlier):
    async with logged_in(pair) as store:
        await revoke_tokens(pair)  # The first use of a key still logs in.
        for _ in range(2):
            assert (await store.set("n", 1, idempotency_key="job")).version == 1
        await pair.set(pair.a, "n", "newer")
        await asyncio.sleep(TTL_S)
        if is_replaced_earlier:
            await store.get("k")
        with pytest.raises(Unauthenticated, match="idempotency key 'job'") as raised:
            await store.set("n", 1, idempotency_key="job")
        assert (raised.value.definite, (await store.get("n")).value) == (False, "newer")
        assert (await store.set("n", 1, idempotency_key="job")).version == 3


@simulated()
async def test_client_remembers_only_the_latest_keys_of_the_application(pair, monkeypatch):
    monkeypatch.setattr(_login, "MAX_REMEMBERED_KEYS", 2)
    async with logged_in(pair) as store:
        for key in ("a", "b", "c", None):
            await store.set("n", 1, idempotency_key=key)
        assert list(store._session.login.key_tokens) == ["b", "c"]
