"""Tests of a write whose client gets another token while the write is being retried."""

from __future__ import annotations

import asyncio

import pytest

from secure_store import SecureClient, Trust, Unauthenticated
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
