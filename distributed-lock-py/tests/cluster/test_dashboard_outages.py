"""Browser tests of what the dashboard shows during outages and in classroom mode."""

import asyncio
import shutil
from datetime import datetime
from pathlib import Path

import pytest

from lock_support.cluster import CLASSROOM_DEADLINE_S, make_cluster
from testkit.browser import Visitor

pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.asyncio(loop_scope="session")]


async def test_banner_follows_partition_and_loss_of_nodes(visitor: Visitor, tmp_path: Path) -> None:
    from playwright.async_api import expect

    async with make_cluster(tmp_path, proxied=True) as cluster:
        viewed = await cluster.leader()
        others = tuple(index for index in range(3) if index != viewed)
        await cluster.request(viewed, "/acquire", {"lock_name": "jobs", "client_id": "ann"})
        page = await visitor.open(cluster.url(viewed, "/"))
        banner, stale = page.get_by_role("region", name="Health"), page.get_by_text("Stale data")
        await expect(banner).to_contain_text("Healthy")
        await expect(page.get_by_role("row", name="jobs")).to_contain_text("exclusive")

        held_requests = asyncio.Queue()
        await page.route("**/overview*", lambda route: held_requests.put_nowait(route))
        await page.reload()
        await held_requests.get()
        locks = page.get_by_role("region", name="Locks")
        await expect(locks).to_contain_text("Loading")
        await expect(locks).not_to_contain_text("in use", use_inner_text=True)
        await page.unroute("**/overview*")
        await expect(page.get_by_role("row", name="jobs")).to_be_visible()

        cluster.partition({viewed}, others, silent=True)
        leader = await cluster.leader(others)
        await expect(banner).to_contain_text("cut off")
        link = banner.get_by_role("link", name=f"node{leader + 1}")
        await expect(link).to_have_attribute("href", cluster.url(leader, "/"))
        await expect(stale).to_be_visible()
        grants = page.get_by_role("figure", name="Grants")
        await expect(grants).not_to_contain_text("0/s")
        for number in range(50):
            await cluster.request(leader, "/acquire", {"lock_name": f"n{number}", "client_id": "b"})

        cluster.heal()
        await expect(banner).to_contain_text("Healthy")
        # Catching up on the missed grants must not look like a burst of new ones.
        await expect(grants.get_by_text("Granted 0/s")).to_be_visible()
        await expect(grants.get_by_role("img", name="Granted: between 0/s and 0/s")).to_be_visible()
        await expect(stale).to_be_hidden()
        cluster.kill(others[0])
        await expect(banner).to_contain_text(f"cannot reach node{others[0] + 1}. One more failure")
        cluster.kill(others[1])
        await expect(banner).to_contain_text("Unavailable")
        await expect(banner).to_contain_text("no majority")
        await expect(stale).to_be_visible()

        shutil.rmtree(cluster.views[others[0]].data_dir)
        cluster.start(others[0])
        repaired_row = page.get_by_role("row", name=f"node{others[0] + 1}")
        await expect(repaired_row).to_contain_text("has not added it again yet")
        cluster.start(others[1])
        await expect(banner).to_contain_text("Healthy")
        await page.close()


async def test_classroom_draws_timers_messages_and_logs(visitor: Visitor, tmp_path: Path) -> None:
    from playwright.async_api import expect

    flags = ("--classroom", "--heartbeat_ms=300")
    async with make_cluster(tmp_path, election_timeout_ms=2_000, extra_flags=flags) as cluster:
        leader = await cluster.leader()
        visitor.expect_error("503")  # The page keeps polling the killed node.
        page = await visitor.open(cluster.url((leader + 1) % 3, "/"))
        raft = page.get_by_role("region", name="Raft")
        await expect(raft.get_by_role("img", name=f"node{leader + 1}: leader")).to_be_visible()
        await expect(raft.locator(".timer")).to_have_count(3)
        await expect(raft.locator(".message", has_text="heartbeat").first).to_be_attached()
        await cluster.request(leader, "/acquire", {"lock_name": "jobs", "client_id": "<b>ann</b>"})
        await expect(raft.get_by_title(", committed: <b>ann</b> requests jobs")).to_have_count(3)

        cluster.kill(leader)
        await expect(raft.get_by_role("img", name=f"node{leader + 1}: unreachable")).to_be_visible()
        await cluster.leader(timeout_s=CLASSROOM_DEADLINE_S)
        await expect(raft.get_by_role("img", name=": leader")).to_have_count(1)
        await page.close()


async def test_restarted_node_does_not_show_old_events_as_new(
    visitor: Visitor, tmp_path: Path
) -> None:
    from playwright.async_api import expect

    async def force_release(name: str) -> None:
        await cluster.request(leader, "/acquire", {"lock_name": name, "client_id": "ann"})
        await cluster.request(leader, "/admin/force_release", {"lock_name": name, "reason": "hung"})

    async def event_time(index: int, name: str) -> datetime:
        page = await visitor.open(cluster.url(index, "/"), timezone_id="UTC")
        row = page.get_by_role("listitem").filter(has_text=f"Force-released {name}")
        text = await row.locator("time").inner_text()
        await expect(page.get_by_text("Force-released replayed")).to_have_count(
            int(index == leader)
        )
        await visitor.close()
        return datetime.strptime(f"{text} +0000", "%H:%M:%S %z")

    async with make_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        follower = (leader + 1) % cluster.size
        await force_release("replayed")
        await event_time(leader, "replayed")  # Meanwhile, the follower stores the entry.
        await cluster.nodes[follower].terminate()
        await force_release("missed")
        await asyncio.sleep(4)  # The event must be older than the follower's start.
        await cluster.start_all()
        difference = await event_time(follower, "missed") - await event_time(leader, "missed")
        assert difference.seconds in (0, 1, 86_399), "the times may differ only by their rounding"
