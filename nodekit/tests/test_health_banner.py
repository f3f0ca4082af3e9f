"""Tests in Chromium for the health banner that every dashboard opens with."""

import sys
from pathlib import Path

import pytest

from testkit.browser import Visitor, tokens_file
from testkit.cluster import Cluster, NodeView

pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.full, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]


def argv(view: NodeView) -> list[str]:
    flags = [f"--id=n{view.index}", f"--addr={view.bind()}", f"--data_dir={view.data_dir}"]
    peer = f"--peers=http://{view.real(1 - view.index)}"
    return [sys.executable, "-m", "nodekit.tests.small_node", *flags, peer]


async def test_banner_follows_readiness_and_marks_stale_data(
    visitor: Visitor, tmp_path: Path
) -> None:
    from playwright.async_api import expect

    async with Cluster(argv, 2, root=tmp_path, cwd=Path(__file__).parents[2]) as cluster:
        page = await visitor.open(cluster.url(0, "/"))
        banner, stale = page.get_by_role("region", name="Health"), page.get_by_text("Stale data")
        await expect(banner).to_contain_text("Healthy")
        cluster.kill(1)
        await expect(banner).to_contain_text("Unavailable")
        await expect(banner).to_contain_text(cluster.url(1))  # The reason from /readyz.
        await expect(stale).to_have_count(0)
        await cluster.start_all()
        await expect(banner).to_contain_text("Healthy")
        visitor.expect_error("net::ERR")
        cluster.pause(0)
        await expect(banner).to_contain_text("Unknown")
        await expect(stale).to_be_visible()
        cluster.resume(0)
        await expect(banner).to_contain_text("Healthy")
        await expect(stale).to_have_count(0)


async def test_outage_is_shown_before_a_token_is_entered(visitor: Visitor, tmp_path: Path) -> None:
    from playwright.async_api import expect

    tokens_flag = tokens_file(tmp_path, secret="read")

    def argv_with_tokens(view: NodeView) -> list[str]:
        return [*argv(view), tokens_flag]

    visitor.expect_error("401")
    async with Cluster(
        argv_with_tokens, 2, root=tmp_path, cwd=Path(__file__).parents[2]
    ) as cluster:
        page = await visitor.open(cluster.url(0, "/"))
        banner = page.get_by_role("region", name="Health")
        await expect(banner).to_contain_text("Ready")
        await page.get_by_label("Token").fill("half typed")
        cluster.kill(1)
        await expect(banner).to_contain_text("Unavailable")
        await expect(page.get_by_label("Token")).to_have_value("half typed")
