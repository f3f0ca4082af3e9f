"""The example shop survives its own faults, with real processes on real clusters."""

import asyncio
import hmac
import os
import re
import sys
from contextlib import AsyncExitStack

import aiohttp
import pytest

from nodekit.system.process import raise_descriptor_limit
from scripts.tests.releases import (
    MAIN_FILES,
    client_environment,
    main_file_of,
    run_python,
    send,
    service_cluster,
)
from scripts.tests.sandbox import ROOT
from store_support.jwt_issuer import ROLE, signer
from testkit.cluster import NodeProcess, free_port, until

pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.timeout(300)]

SHOP = ROOT / "recipes/shop"
PRODUCTS = ("coffee", "tea", "cocoa")
# These programs run the shop's own `main` after adding a fault. The file `fault` selects what the
# carrier does with an order of cocoa.
WORKER = """
import pathlib, sys, time, worker

def book_parcel(order, api_key, original=worker.book_parcel):
    print("booking", order["order_id"], "with", api_key)
    while "cocoa" in order["items"] and (fault := pathlib.Path("fault").read_text()):
        if fault == "raise":
            raise ValueError("the carrier rejects this order")
        if fault == "exit":
            sys.exit(1)
        time.sleep(0.05)
    return original(order, api_key)

worker.book_parcel = book_parcel
worker.main()
"""
STOREFRONT = """
import time, storefront

@storefront.routes.post("/block")
async def block(request):
    time.sleep(2)
    return storefront.web.json_response({})

storefront.main()
"""


class Shop:
    """The shop's two processes, its clusters by service, and a customer's requests."""

    def __init__(self, directory, clusters, env, session):
        self.clusters, self.session = clusters, session
        self.fault = directory / "fault"
        self.fault.touch()
        self.storefront, self.worker = (
            NodeProcess(
                name, [sys.executable, "-c", source], log=directory / name, cwd=directory, env=env
            )
            for name, source in (("storefront", STOREFRONT), ("worker", WORKER))
        )

    async def request(self, path, method="POST"):
        async with self.session.request(method, path) as response:
            assert response.ok, self.storefront.output()
            return await response.json()

    async def buy(self, product="tea"):
        await self.request(f"/carts/ann/items/{product}")
        return await self.request("/carts/ann/checkout")

    async def order(self, *products):
        return [(await self.buy(product))["order_id"] for product in products]

    async def admin(self, service, path, body=None):
        return await send(self.clusters[service], 0, path, body)

    async def depth(self, queue):
        rows = (await self.admin("queue", "/queues"))["queues"]
        states = ("ready", "in_flight", "delayed")
        return sum(row[state] for row in rows if row["queue"] == queue for state in states)

    async def configure_queue(self, **settings):
        await send(self.clusters["queue"], 0, "/queues/orders", settings, method="PUT")

    async def assert_shipped_once(self, orders, dead_letters=0):
        async def is_idle():
            return not await self.depth("orders")

        await until(is_idle, "the worker has settled all orders", timeout_s=60)
        shipped = re.findall(r"shipped order (\w+)", self.worker.log.read_text())
        assert sorted(shipped) == sorted(orders)
        for order in orders:
            assert (await self.request(f"/orders/{order}", "GET"))["tracking"]
        assert await self.depth("orders.dead") == dead_letters
        assert (await self.admin("lock", "/locks"))["locks"] == []
        assert self.worker.running


@pytest.fixture
async def shop(tmp_path):
    """Run the shop with a login that expires every three seconds."""
    raise_descriptor_limit()
    async with AsyncExitStack() as stack:
        clusters, env = {}, {"SHOP_PORT": str(free_port())}
        for service in MAIN_FILES:
            (tmp_path / service).mkdir()
            cluster = service_cluster(service, main_file_of(service), tmp_path / service)
            clusters[service] = await stack.enter_async_context(cluster)
            env |= client_environment(service, cluster, None)
        sources = [SHOP, *(main_file_of(service).parent for service in MAIN_FILES)]
        env["PYTHONPATH"] = os.pathsep.join(map(str, sources))
        await run_python(SHOP / "prepare.py", cwd=tmp_path, env=env)

        del env["SECURE_STORE_TOKEN"]
        env["SHOP_JWT_FILE"] = "shop.jwt"
        (tmp_path / "shop.jwt").write_text(signer().sign())
        for path, body in {
            "/v1/sys/auth/jwt": {"type": "jwt"},
            "/v1/auth/jwt/config": {"jwt_validation_pubkeys": signer().pem},
            "/v1/auth/jwt/role/shop": ROLE | {"token_ttl": 3, "token_max_ttl": 3},
        }.items():
            await send(clusters["secure"], 0, path, body)

        connector = aiohttp.TCPConnector(limit=0, force_close=True)
        session = aiohttp.ClientSession(f"http://127.0.0.1:{env['SHOP_PORT']}", connector=connector)
        shop = Shop(tmp_path, clusters, env, await stack.enter_async_context(session))
        with shop.storefront, shop.worker:
            await shop.storefront.wait_log("Running on")
            await shop.worker.wait_log("waiting for orders")
            yield shop


async def test_database_is_away_for_ten_seconds(shop, tmp_path):
    orders = await shop.order("tea")
    await shop.assert_shipped_once(orders)
    (tmp_path / "shop.db").rename(tmp_path / "away.db")
    for _ in range(10):
        orders += await shop.order("tea")
        await asyncio.sleep(1)  # The outage itself.
    (tmp_path / "away.db").rename(tmp_path / "shop.db")
    await shop.assert_shipped_once(orders)
    assert "unable to open database file" in shop.worker.output()
    assert shop.worker.output().count("booking") == len(orders)


@pytest.mark.parametrize("fault", ["raise", "exit"])
async def test_only_the_failing_order_becomes_a_dead_letter(shop, fault):
    async def supervise():
        if fault == "exit" and not shop.worker.running:
            shop.worker.start()
        return await shop.depth("orders.dead")

    await shop.configure_queue(max_deliveries=2)
    shop.fault.write_text(fault)
    failing, *orders = await shop.order("cocoa", *["tea"] * 5)
    await until(supervise, "a dead letter", timeout_s=60)
    if fault == "exit" and failing in shop.worker.output():
        assert await shop.worker.wait() == 1
        shop.worker.start()
    await shop.assert_shipped_once(orders, dead_letters=1)
    dead_letter = await shop.admin("queue", "/consume?queue=orders.dead")
    assert dead_letter["body"]["order_id"] == failing


@pytest.mark.parametrize(("count", "is_blocked"), [(100, True), (2000, False)])
async def test_busy_storefront_fails_no_request_and_loads_each_price_once(shop, count, is_blocked):
    paths = [f"/carts/c{number // 2}/items/{PRODUCTS[number % 3]}" for number in range(count)]
    if is_blocked:
        paths.insert(count // 2, "/block")
    carts = await asyncio.gather(*map(shop.request, paths))
    assert sum(len(cart["items"]) == 2 for cart in carts if cart) == count // 2
    loads = re.findall(r"loading the price of '(\w+)'", shop.storefront.output())
    assert sorted(loads) == sorted(PRODUCTS)


async def test_login_expires_three_times_and_the_secrets_are_replaced(shop):
    orders = []
    for secret in ("first", "second", "third"):
        for key in ("shop/receipt-key", "shop/carrier-key"):
            await shop.admin("secure", "/set", {"key": key, "value": secret})
        for _ in range(8):  # Each round outlasts a token.
            order = await shop.buy()
            orders.append(order["order_id"])
            signature = hmac.new(secret.encode(), orders[-1].encode(), "sha256")
            assert order["receipt"] == signature.hexdigest()
            await shop.worker.wait_log(f"booking {orders[-1]} with {secret}")
            await asyncio.sleep(0.5)
    await shop.assert_shipped_once(orders)
    assert "failed" not in shop.worker.output()


@pytest.mark.skipif(sys.platform == "win32", reason="requires SIGTERM")
async def test_deployment_during_a_job_costs_no_attempt_and_frees_the_lock(shop):
    await shop.configure_queue(max_deliveries=1)
    shop.fault.write_text("hang")
    orders = await shop.order("cocoa", "tea")
    for _ in range(2):
        await shop.worker.wait_log(f"booking {orders[0]}")
        assert [await shop.worker.terminate(), await shop.storefront.terminate()] == [0, 0]
        assert (await shop.admin("lock", "/locks"))["locks"] == []
        shop.worker.start()
        shop.storefront.start()
        await shop.storefront.wait_log("Running on")
    shop.fault.write_text("")
    await shop.assert_shipped_once(orders)


async def test_worker_is_killed_during_a_job(shop):
    # The message returns while the lock of the dead worker is still held.
    await shop.configure_queue(visibility_ms=5000)
    shop.fault.write_text("hang")
    orders = await shop.order("cocoa", "tea", "tea")
    await shop.worker.wait_log(f"booking {orders[0]}")
    shop.worker.kill()
    shop.fault.write_text("")
    shop.worker.start()
    await shop.assert_shipped_once(orders)


async def test_operator_purges_the_queue_and_clears_the_cache(shop):
    shop.fault.write_text("hang")
    orders = await shop.order("cocoa")
    await shop.worker.wait_log("booking")
    await send(shop.clusters["queue"], 0, "/queues/orders/messages", method="DELETE")
    cursor = ""
    while cursor is not None:
        cursor = (await shop.admin("cache", "/clear", {"prefix": "", "cursor": cursor})).get("next")
    shop.fault.write_text("")
    await shop.assert_shipped_once(orders + await shop.order("cocoa"))
    assert shop.storefront.output().count("loading the price") == 2
    assert "failed" not in shop.worker.output()
