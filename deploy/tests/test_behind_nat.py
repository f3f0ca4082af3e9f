"""Tests of `--behind_nat`. A TCP proxy in front of each node stands for its published port."""

import asyncio
import json
from contextlib import ExitStack, closing
from importlib import import_module

import aiohttp
import pytest
from click.testing import CliRunner
from playwright.async_api import expect

from deploy.tests import client_tour
from lock_manager.client.cluster import Cluster
from lock_manager.vendor.nodekit.client.settings import Settings
from lock_manager.vendor.nodekit.client.transport.asyncio_transport import AsyncioTransport
from testkit.cluster import until, unverified_tls_context
from testkit.cluster.proxy import LinkProxy
from testkit.fixtures.services import LAYOUTS, TOKEN

pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.full, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]


@pytest.fixture(scope="module", autouse=True)
def behind_nat(root):
    with pytest.MonkeyPatch.context() as patch:
        for prefix in ("LOCK_MANAGER", "MESSAGE_QUEUE", "MESI_CACHE", "SECURE_STORE_NODE"):
            patch.setenv(f"{prefix}_BEHIND_NAT", "yes")
        # No node of a strict pair is safe to stop.
        patch.setenv("SECURE_STORE_NODE_REPLICATION", "available")
        patch.setenv("SECURE_STORE_TOKEN", TOKEN)
        patch.setenv("SECURE_STORE_CERT", str(root / "secure" / "server.crt"))
        yield


@pytest.fixture(scope="module")
def published(clusters):
    """Yield the external URLs of each cluster."""
    with ExitStack() as stack:

        def publish(url):
            scheme, _, address = url.partition("://")
            return f"{scheme}://{stack.enter_context(closing(LinkProxy(address))).address}"

        yield {name: list(map(publish, cluster.urls)) for name, cluster in clusters.items()}


async def get(url, **headers):
    headers["Authorization"] = f"Bearer {TOKEN}"
    async with (
        aiohttp.ClientSession(headers=headers) as session,
        session.get(url, allow_redirects=False, ssl=unverified_tls_context()) as response,
    ):
        return response


@pytest.mark.parametrize("name", LAYOUTS)
async def test_external_clients_can_use_every_node(name, published, monkeypatch):
    package = LAYOUTS[name].package
    monkeypatch.setenv(f"{package.upper()}_URL", ",".join(published[name]))
    await client_tour.use(package)


async def test_lock_follower_redirects_only_internal_clients(clusters, published):
    async def has_statuses(urls, expected, **headers):
        return sorted([(await get(f"{url}/locks", **headers)).status for url in urls]) == expected

    await until(lambda: has_statuses(published["lock"], [200, 200, 200]))
    await until(lambda: has_statuses(clusters["lock"].urls, [200, 307, 307]))
    await until(lambda: has_statuses(published["lock"], [200, 307, 307], **{"X-Forward": "false"}))


async def test_only_internal_lock_client_learns_members(clusters, published):
    for url, node_count in ((published["lock"][0], 1), (clusters["lock"].url, 3)):
        cluster = Cluster(Settings("lock_manager", (url,)), AsyncioTransport())
        try:
            # This many concurrent requests also use a multiplexed connection.
            await asyncio.gather(*(cluster._discover_members() for _ in range(50)))
            assert len(cluster.nodes) == node_count
        finally:
            await cluster.close()


async def test_store_names_its_peer_only_to_internal_clients(clusters, published):
    assert "X-Peer-Url" in (await get(f"{clusters['secure'].url}/list")).headers
    assert "X-Peer-Url" not in (await get(f"{published['secure'][0]}/list")).headers


@pytest.mark.parametrize("name", ["cache", "secure"])
async def test_safe_to_stop_contacts_only_the_listed_urls(name, clusters, published):
    main = import_module(f"{LAYOUTS[name].package}.cli.main").main

    async def is_safe(urls):
        arguments = ["status", "--json", f"--url={','.join(urls)}", "--safe_to_stop=nodeB"]
        result = await asyncio.to_thread(CliRunner().invoke, main, arguments)
        return json.loads(result.stdout)["safe_to_stop"]

    await until(lambda: is_safe(published[name]))
    await until(lambda: is_safe(clusters[name].urls[1:2]))
    assert not await is_safe(published[name][1:2])


@pytest.mark.parametrize("name", LAYOUTS)
async def test_external_dashboard_has_no_links_to_nodes(name, clusters, published, visitor):
    page = await visitor.open(published[name][0])
    if name == "secure":
        await visitor.enter_token(page, TOKEN)
    await expect(page.locator("main")).to_contain_text(clusters[name].nodes[1])
    await expect(page.locator("a[href^='http']")).to_have_count(0)
