"""Browser tests of what the dashboard reports while nodes are down."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from store_support.cluster import http_get, make_pair, run_command, set_value
from store_support.witnessed_pair import WITNESS, make_witnessed_pair
from testkit.browser import PHONE_VIEWPORT, Visitor
from testkit.cluster import Cluster

if TYPE_CHECKING:
    from playwright.async_api import Locator

expect = pytest.importorskip("playwright.async_api", reason="playwright is not installed").expect
pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.asyncio(loop_scope="session")]
TOKEN = "token-admin-123"


async def open_banner(visitor: Visitor, cluster: Cluster, node: int, **options: Any) -> Locator:
    """Open a node's dashboard, wait until it reports a healthy pair, and return the banner."""
    visitor.expect_error("net::ERR_")
    page = await visitor.open(cluster.url(node), **options)
    await expect(page.get_by_text(TOKEN)).to_be_visible()
    await visitor.enter_token(page, TOKEN)
    banner = page.get_by_role("region", name="Health")
    await expect(banner).to_contain_text("Healthy")
    return banner


async def test_replica_reports_lost_primary_until_promoted(
    visitor: Visitor, tmp_path: Path
) -> None:
    async with (
        make_pair(tmp_path, "--replication=available") as cluster,
        cluster.client(1) as replica,
    ):
        banner = await open_banner(visitor, cluster, 1, phone=True)
        outcome = await banner.page.get_by_role("columnheader", name="Outcome").bounding_box()
        assert outcome["x"] + outcome["width"] <= PHONE_VIEWPORT[0]

        cluster.kill(0)
        await expect(banner).to_contain_text("Unavailable")
        await expect(banner).to_contain_text(f"promote --force --url {cluster.url(1)}")
        await expect(banner.page.get_by_text("Stale data")).to_be_visible()
        assert (await set_value(replica, "k", 1)).status == 421
        page_without_token = await visitor.open(cluster.url(1))
        await expect(page_without_token.get_by_text("cannot reach the primary")).to_be_visible()

        await replica.post("/admin/promote", {"force": True})
        await expect(banner).to_contain_text("Degraded")
        await expect(banner.page.get_by_text("Stale data")).to_have_count(0)
        assert (await set_value(replica, "k", 1)).status == 200


async def test_primary_reports_lost_witness_and_replica(visitor: Visitor, tmp_path: Path) -> None:
    async with make_witnessed_pair(tmp_path) as pair, pair.client(0) as primary:
        banner = await open_banner(visitor, pair, 0)
        pair.kill(WITNESS)
        await expect(banner).to_contain_text("Degraded")
        assert (await set_value(primary, "k", 1)).status == 200

        pair.kill(1)
        await expect(banner).to_contain_text("Unavailable")
        await expect(banner).to_contain_text("witness")
        assert (await http_get(primary, "/readyz")).status == 503

        await pair.start_all()
        await expect(banner).to_contain_text("Healthy")


async def test_demo_tokens_are_not_offered_with_tokens_file(tmp_path: Path) -> None:
    token = run_command(tmp_path, "token", "bootstrap", "tokens.json").stdout.strip()
    headers = {"Authorization": f"Bearer {token}"}
    async with (
        make_pair(tmp_path, "--tokens_file=tokens.json", headers=headers) as cluster,
        cluster.client(0) as client,
    ):
        assert (await http_get(client, "/demo_tokens")).json == {}
