"""Tests in Chromium for the interactive API documentation of each service."""

import asyncio
import re
import shlex
import subprocess
from contextlib import asynccontextmanager, closing

import pytest

from testkit.fixtures.clusters import LiveCluster
from testkit.fixtures.services import LAYOUTS, TOKEN

expect = pytest.importorskip("playwright.async_api", reason="playwright is not installed").expect
pytest_plugins = ("testkit.browser",)
pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.asyncio(loop_scope="session"),
    pytest.mark.usefixtures("long_timeouts"),
]

# The examples of these routes would change the cluster's members or its leader.
MEMBERSHIP_PATHS = re.compile(r"/admin/(join|leave|members|recover|transfer|promote)")


@asynccontextmanager
async def open_docs(visitor, service, directory):
    """Start a cluster, and yield it with the /docs page of a node that is not the leader."""
    with closing(LiveCluster(LAYOUTS[service], directory)) as cluster:
        await asyncio.to_thread(cluster.begin)
        has_leader = service in ("lock", "secure")
        leader = await asyncio.to_thread(getattr, cluster, "leader") if has_leader else None
        url = cluster.urls[1 if cluster.nodes[0] == leader else 0]
        page = await visitor.open(f"{url}/docs", size=(1366, 768))
        if service == "secure":
            await page.get_by_placeholder("api-token").fill(TOKEN)
            await page.get_by_role("button", name="SET", exact=True).click()
        yield cluster, page
        await page.close()


def link_to(page, method, path):
    return page.get_by_role("link", name=f"{method.upper()} {path}", exact=True)


def curl_command(page):
    return page.locator("code.language-shell").last


def try_button(page):
    return page.get_by_role("button", name="TRY", exact=True)


async def send(page):
    async with page.expect_response(lambda _: True) as response_info:
        await try_button(page).click()
    return await response_info.value


@pytest.mark.parametrize("service", LAYOUTS)
async def test_every_route_can_be_tried(visitor, tmp_path, service):
    """The routes follow each other, so an endless stream must not block the next one."""
    visitor.expect_error("status of 4")  # Some examples refer to data that does not exist.
    async with open_docs(visitor, service, tmp_path) as (_, page):
        api = await page.evaluate("fetch('openapi.json').then((response) => response.json())")
        for path, operations in api["paths"].items():
            for method, operation in operations.items():
                await link_to(page, method, path).click()
                await expect(curl_command(page)).to_contain_text(
                    re.compile(rf'{method.upper()} "[^"]+{re.sub(r"{.+?}", ".+", path)}[?"]')
                )
                await expect(try_button(page)).to_be_enabled()
                if MEMBERSHIP_PATHS.fullmatch(path):
                    continue
                response = await send(page)
                assert str(response.status) in operation["responses"], (method, path)
                assert response.status not in (307, 421), (method, path)
                await expect(page.get_by_text(f":{response.status}").last).to_be_visible()


@pytest.mark.parametrize(
    ("service", "path", "expected_text"),
    [
        ("lock", "/acquire", "acquired"),
        ("queue", "/produce", "created"),
        ("cache", "/write", "version"),
        ("secure", "/set", "app/password"),
    ],
)
async def test_example_and_its_curl_command_succeed(
    visitor, tmp_path, service, path, expected_text
):
    async with open_docs(visitor, service, tmp_path) as (_, page):
        await link_to(page, "post", path).click()
        response = await send(page)
        assert response.url.endswith(path), "optional parameters must not be sent"
        assert expected_text in await response.text()
        command = shlex.split((await curl_command(page).inner_text()).replace("\\\n", " "))
        output = await asyncio.to_thread(
            subprocess.check_output, [*command, "-sk", "--noproxy", "*"], text=True
        )
        assert expected_text in output


async def test_events_are_shown_as_they_arrive(visitor, tmp_path):
    async with open_docs(visitor, "lock", tmp_path) as (cluster, page):
        await link_to(page, "get", "/events").click()
        await send(page)
        await page.request.post(f"{cluster.url}/acquire", data={"client_id": "c", "lock_name": "x"})
        await expect(page.locator("code", has_text='"lock_name":"x"')).to_be_visible()
        await page.get_by_role("button", name="STOP").click()
        await expect(try_button(page)).to_be_enabled()


async def test_slow_response_is_not_shown_under_another_route(visitor, tmp_path):
    async with open_docs(visitor, "queue", tmp_path) as (cluster, page):
        await link_to(page, "get", "/consume").click()
        await expect(curl_command(page)).to_contain_text("/consume")
        cluster.pause(cluster.nodes[0])
        async with page.expect_event("requestfailed"):  # Leaving the route cancels its request.
            await try_button(page).click()
            await link_to(page, "delete", "/queues/{queue}/messages").click()
        cluster.resume(cluster.nodes[0])
        await expect(try_button(page)).to_be_enabled()
        await expect(page.get_by_text("Took")).to_have_count(0)


async def test_file_can_be_written_as_a_binary_value(visitor, tmp_path):
    data = bytes(range(256))
    async with open_docs(visitor, "cache", tmp_path) as (cluster, page):
        await link_to(page, "put", "/bytes").click()
        file = {"name": "logo.png", "mimeType": "image/png", "buffer": data}
        await page.locator("input[type=file]").set_input_files(file)
        assert (await send(page)).ok
        assert await (await page.request.get(f"{cluster.url}/bytes?key=logo")).body() == data


async def test_websocket_example_works_in_the_console(visitor, tmp_path):
    async with open_docs(visitor, "queue", tmp_path) as (_, page):
        await link_to(page, "get", "/stream").click()
        script = await page.locator("code", has_text="new WebSocket").inner_text()
        async with page.expect_console_message() as message_info:
            await page.evaluate(f"() => {{ {script} }}")
        assert '"status":201' in (await message_info.value).text
