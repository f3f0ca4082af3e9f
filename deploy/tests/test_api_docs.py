"""Tests in Chromium for the interactive API documentation of each service."""

import asyncio
from contextlib import closing

import pytest

from testkit.fixtures.clusters import LiveCluster
from testkit.fixtures.services import LAYOUTS

pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.full, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]


@pytest.mark.usefixtures("long_timeouts")
@pytest.mark.parametrize(
    ("service", "path", "expected_text"),
    [
        ("lock", "/acquire", "acquired"),
        ("lock", "/overview", "locks"),  # The viewer has a section of its own with this name.
        ("queue", "/produce", "created"),
        ("cache", "/write", "version"),
        ("secure", "/healthz", "alive"),
    ],
)
async def test_example_request_works_on_every_node(visitor, tmp_path, service, path, expected_text):
    """The visitor fails the test on any console error or request to another host."""
    with closing(LiveCluster(LAYOUTS[service], tmp_path)) as cluster:
        await asyncio.to_thread(cluster.begin)
        for url in cluster.urls[:2]:  # At least one of them is not the leader.
            page = await visitor.open(f"{url}/docs")
            await page.locator(".nav-bar-path", has_text=path).first.click()
            async with page.expect_response(f"{url}{path}*") as response_info:
                await page.get_by_role("button", name="TRY").click()
            response = await response_info.value
            assert response.ok
            assert response.url == f"{url}{path}", "optional parameters must not be sent"
            assert expected_text in await response.text()
