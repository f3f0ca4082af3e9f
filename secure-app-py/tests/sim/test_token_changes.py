"""Tests of a write whose client gets another token while the write is being retried."""

import asyncio

import pytest

from secure_store import SecureClient, Trust, Unauthenticated
from store_support.jwt_issuer import ROLE, signer
from store_support.simulated_issuer import enable_mount
from store_support.simulated_pair import simulated

pytestmark = [pytest.mark.sim, pytest.mark.full]


@pytest.mark.parametrize("change", ["function", "login", "function and revocation"])
@simulated()
async def test_unanswered_write_keeps_its_token(pair, change):
    async with pair.client() as admin:
        old, new = [await admin.create_token(["admin"], ttl=3600) for _ in range(2)]
        role = await admin.put_approle("app", ["admin"])
        secret = await admin.create_secret_id("app")
        tokens = [old.token]
        trust = Trust(cert=[host.files / "pinned.crt" for host in pair.hosts])
        async with SecureClient(pair.urls, lambda: tokens[-1], tls=trust) as store:
            caller = pair.loop.process("caller")
            await caller.spawn(store.set("k", 1))
            for node in pair.nodes:
                pair.loop.net.blackhole_between(node.name, caller.name, one_way=True)
            write = caller.spawn(store.set("n", 1))
            await asyncio.sleep(0.05)
            assert await pair.read(pair.a, "n") == 1
            if change == "login":
                await store.login(role["role_id"], secret.secret_id)
            else:
                tokens.append(new.token)
            if "revocation" in change:
                await admin.revoke_token(old.accessor)
            await asyncio.sleep(3)
            pair.loop.net.reset()
            pair.loop.net.heal()
            if "revocation" in change:
                with pytest.raises(Unauthenticated) as raised:
                    await write
                assert not raised.value.definite
            else:
                assert (await write).version == 1
            assert (await store.get("n")).version == 1


@pytest.mark.parametrize("outage_s", [0.1, 0.3, 1, 2, 3, 4, 6])
@simulated()
async def test_unsent_write_takes_the_new_token(pair, outage_s):
    async with pair.client() as admin:
        old, new = [await admin.create_token(["admin"], ttl=3600) for _ in range(2)]
        tokens = [old.token]
        trust = Trust(cert=[host.files / "pinned.crt" for host in pair.hosts])
        async with SecureClient(pair.urls, lambda: tokens[-1], tls=trust) as store:
            caller = pair.loop.process("caller")
            for node in pair.nodes:
                pair.loop.net.blackhole_between(node.name, caller.name)
            write = caller.spawn(store.set("n", 1))
            await asyncio.sleep(0.05)
            tokens.append(new.token)
            await admin.revoke_token(old.accessor)
            await asyncio.sleep(outage_s)
            pair.loop.net.heal()
            pair.loop.net.blackhole_between(pair.a.name, caller.name)
            assert (await write).version == 1


@simulated()
async def test_write_uses_a_new_login_while_the_primary_is_silent(pair):
    await enable_mount(pair)
    await pair.request(pair.a, "POST", "/v1/auth/jwt/role/ci", {**ROLE, "token_policies": "admin"})
    (pair.root / "jwt").write_text(signer().sign())
    async with pair.client() as admin, pair.client() as store:
        caller = pair.loop.process("caller")
        await caller.spawn(store.login_jwt("ci", jwt_file=pair.root / "jwt"))
        await admin.revoke_token("jwt:jwt/ci")
        pair.loop.net.reset()
        pair.loop.net.blackhole_between(pair.a.name, caller.name)
        await asyncio.sleep(0.05)
        assert (await caller.spawn(store.set("n", 1))).version == 1
