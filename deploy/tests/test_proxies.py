"""All four services behind real nginx and HAProxy, with the configurations in deploy/."""

import asyncio
import hashlib
import json
import os
import re
import shutil
import ssl
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, aclosing, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import pytest_asyncio
from yarl import URL

from lock_manager import blocking
from lock_manager.client import LockClient
from mesi_cache.client import CacheClient
from message_queue.client import QueueClient
from scripts.tests.manual_pages import shell_lines
from secure_store.client import SecureClient
from secure_store.client.trust import Trust
from testkit.browser import Visitor
from testkit.cluster import until
from testkit.cluster.ports import free_port
from testkit.fixtures.clusters import LiveCluster
from testkit.fixtures.services import LAYOUTS

pytest_plugins = ("testkit.browser",)
pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.asyncio(loop_scope="session")]

DEPLOY = Path(__file__).parents[1]
SERVICES = ("lock", "queue", "cache", "secure")  # In the order of the configurations' subnets.
TOKEN = "an-admin-token-for-the-store"
NAMES = ("eu/orders", "billing/messages", "a/subscriptions/b", "/a//b/", "a/../b", "é/%2F ?#+")
NGINX_MAIN = """daemon off; master_process off; pid nginx.pid; events {}
http {
    access_log off;
    client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp;
    scgi_temp_path tmp; uwsgi_temp_path tmp;
    %s
}"""


@dataclass
class Proxy:
    """A running proxy, and an HTTP session that trusts its certificate."""

    kind: str
    url: str
    certificate: Path
    tls: ssl.SSLContext
    session: aiohttp.ClientSession

    async def call(self, method: str, path: str, **options: Any) -> tuple[int, Any]:
        url = URL(self.url + path, encoded=True)
        async with self.session.request(method, url, allow_redirects=False, **options) as response:
            return response.status, await response.json(content_type=None)


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("proxies")


@pytest.fixture(scope="module")
def clusters(root: Path, long_timeouts: None) -> Iterator[list[LiveCluster]]:
    """Start the services in modes that accept proxied requests."""
    digest = hashlib.sha256(TOKEN.encode()).hexdigest()
    tokens = [{"name": "ops", "roles": ["admin"], "sha256": digest}]
    (root / "tokens.json").write_text(json.dumps(tokens))
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        for prefix in ("LOCK_MANAGER", "MESSAGE_QUEUE", "MESI_CACHE"):
            patch.setenv(f"{prefix}_INSECURE", "yes")
        patch.setenv("SECURE_STORE_NODE_TOKENS_FILE", str(root / "tokens.json"))
        started = []
        for name in SERVICES:
            (root / name).mkdir()
            started.append(stack.enter_context(closing(LiveCluster(LAYOUTS[name], root / name))))
            started[-1].begin()
        yield started


def adapt(file: str, clusters: list[LiveCluster], root: Path, port: int) -> str:
    """Return a configuration with the test's addresses and files in place of the examples."""
    text = re.sub(
        r"10\.0\.(\d)\.(\d):8000",
        lambda match: clusters[int(match[1])].urls[int(match[2]) - 1].partition("//")[2],
        (DEPLOY / file).read_text("utf-8"),
    )
    assert "10.0." not in text
    text = re.sub(r"(listen|bind) :?443", rf"\1 127.0.0.1:{port}", text)
    text = text.replace("/etc/proxy/nodes.crt", str(root / "secure" / "server.crt"))
    return text.replace("/etc/proxy", str(root)).replace("services.example.com", "localhost")


@pytest.fixture(scope="module")
def certificate(root: Path) -> Path:
    if not shutil.which("openssl"):
        pytest.skip("requires openssl")
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 "
        "-subj /CN=localhost -addext subjectAltName=IP:127.0.0.1 -keyout proxy.key -out proxy.crt"
    )
    subprocess.run(command.split(), cwd=root, check=True, capture_output=True)
    parts = [(root / name).read_bytes() for name in ("proxy.crt", "proxy.key")]
    (root / "proxy.pem").write_bytes(b"".join(parts))
    return root / "proxy.crt"


@pytest_asyncio.fixture(
    scope="module", loop_scope="session", params=["nginx", "nginx-decoding", "haproxy"]
)
async def proxy(
    request: pytest.FixtureRequest, root: Path, certificate: Path, clusters: list[LiveCluster]
) -> AsyncIterator[Proxy]:
    """Run a proxy. `nginx-decoding` has the common form of `proxy_pass`, which decodes paths."""
    kind, port = request.param, free_port()
    name = kind.partition("-")[0]
    program = shutil.which(name, path=f"{os.environ['PATH']}{os.pathsep}/usr/sbin")
    if program is None:
        pytest.skip(f"requires {name}")
    file = root / f"{kind}.conf"
    if name == "haproxy":
        text, arguments = adapt("haproxy.cfg", clusters, root, port), ["-db", "-f", file]
    else:
        text = NGINX_MAIN % adapt("nginx.conf", clusters, root, port)
        arguments = ["-p", root, "-e", "stderr", "-c", file]
    if kind == "nginx-decoding":
        text = text.replace("$node_uri;", "/;")
    file.write_text(text, "utf-8")
    tls = ssl.create_default_context(cafile=certificate)
    process = await asyncio.create_subprocess_exec(program, *arguments)
    try:
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=tls)) as session:
            started = Proxy(kind, f"https://127.0.0.1:{port}", certificate, tls, session)

            async def is_ready() -> bool:
                assert process.returncode is None
                try:
                    return (await started.call("GET", "/lock/readyz"))[0] == 200
                except aiohttp.ClientError:
                    return False

            await until(is_ready, "the proxy to start")
            yield started
    finally:
        if process.returncode is None:
            process.terminate()
        await process.wait()


def is_locked(proxy: Proxy, name: str) -> bool:
    with blocking.LockClient(f"{proxy.url}/lock", tls=proxy.tls) as client:
        return client.lock(name).locked()


@pytest.mark.skipif(not shutil.which("curl"), reason="requires curl")
async def test_examples_of_the_manual(proxy: Proxy) -> None:
    for line in shell_lines("deploy/proxies.md"):
        command = line.replace("https://services.example.com", proxy.url).split()
        process = await asyncio.create_subprocess_exec(
            *command, "-s", "--noproxy", "*", "--cacert", proxy.certificate, stdout=subprocess.PIPE
        )
        output, _ = await process.communicate()
        assert process.returncode == 0
        assert line.rpartition("/")[2] in json.loads(output)


async def test_clients_can_use_any_name(proxy: Proxy) -> None:
    async with (
        LockClient(f"{proxy.url}/lock", tls=proxy.tls) as locks,
        QueueClient(f"{proxy.url}/queue", tls=proxy.tls) as queues,
        CacheClient(f"{proxy.url}/cache", tls=proxy.tls) as cache,
    ):
        for name in NAMES:
            async with locks.lock(name):
                assert await asyncio.to_thread(is_locked, proxy, name)
            await queues.subscribe(name, name)
            await queues.publish(name, proxy.kind)
            async with aclosing(queues.consume(name)) as messages:
                message = await anext(messages)
                assert (message.topic, message.body) == (name, proxy.kind)
                await message.ack()
            await queues.delete_topic(name)
            await cache.set(name, proxy.kind)
            assert await cache.get(name) == proxy.kind
    assert (await proxy.call("GET", "/queue/topics"))[1]["topics"] == []


async def test_near_cache_reaches_every_home(proxy: Proxy, clusters: list[LiveCluster]) -> None:
    keys = [f"near{number}" for number in range(20)]
    async with CacheClient(f"{proxy.url}/cache", tls=proxy.tls, capacity=100) as cache:

        async def holds_every_key() -> bool:
            await cache.get_many(keys)
            copies = 0
            for url in clusters[SERVICES.index("cache")].urls:
                async with proxy.session.get(f"{url}/metrics") as response:
                    copies += (await response.json())["near_copies"]
            return copies == len(keys)

        await cache.set_many(dict.fromkeys(keys, "old"))
        await until(holds_every_key, "the client to hold every key")
        await cache.set_many(dict.fromkeys(keys, "new"))
        assert await cache.get_many(keys) == dict.fromkeys(keys, "new")


async def test_other_clients_are_not_redirected_and_keep_their_slashes(proxy: Proxy) -> None:
    for _ in range(3):  # Each node receives a request.
        body = {"client_id": "curl", "lock_name": "jobs/nightly", "ttl_ms": 600_000}
        assert (await proxy.call("POST", "/lock/acquire", json=body))[0] == 200
    status, _ = await proxy.call("GET", "/lock/locks/jobs%2Fnightly")
    assert status == (404 if proxy.kind == "nginx-decoding" else 200)


async def test_waiter_leaves_the_queue_when_it_disconnects(proxy: Proxy) -> None:
    async def acquire(client_id: str) -> asyncio.subprocess.Process:
        body = json.dumps({"client_id": client_id, "lock_name": proxy.kind, "wait_ms": 600_000})
        options = ("-sf", "--noproxy", "*", "--cacert", proxy.certificate, "-d", body)
        return await asyncio.create_subprocess_exec("curl", *options, f"{proxy.url}/lock/acquire")

    async def has_waiters(count: int) -> bool:
        status, body = await proxy.call("GET", f"/lock/locks/{proxy.kind}")
        return status == 200 and len(body["waiters"]) == count

    assert await (await acquire("holder")).wait() == 0
    waiters = [await acquire(f"waiter{number}") for number in range(3)]
    try:
        await until(lambda: has_waiters(3), "the requests to wait")
    finally:
        for waiter in waiters:
            waiter.kill()
            await waiter.wait()
    await until(lambda: has_waiters(0), "the leader to drop the waiters")


async def test_store_serves_its_client_and_vault_on_shared_connections(proxy: Proxy) -> None:
    trust = Trust(cert=[proxy.certificate])
    async with SecureClient(f"{proxy.url}/store", TOKEN, tls=trust) as store:
        await store.set("shop/password", {"proxy": proxy.kind})
        assert (await store.get("shop/password")).value == {"proxy": proxy.kind}
    for _ in range(2):
        await proxy.call("GET", "/store/readyz", headers={"Cookie": "a=b"})
    for _ in range(2):
        headers = {"X-Vault-Token": TOKEN}
        status, body = await proxy.call("LIST", "/store/v1/secret/metadata/shop", headers=headers)
        assert (status, body["data"]["keys"]) == (200, ["password"])


async def test_sqs_queue_url_has_the_prefix(proxy: Proxy) -> None:
    headers = {"X-Amz-Target": "AmazonSQS.CreateQueue"}
    _, body = await proxy.call("POST", "/queue/", json={"QueueName": "sqs"}, headers=headers)
    assert body == {"QueueUrl": f"{proxy.url}/queue/000000000000/sqs"}


async def test_only_the_proxys_origin_may_write_or_upgrade(proxy: Proxy) -> None:
    async with proxy.session.ws_connect(f"{proxy.url}/queue/stream", origin=proxy.url):
        pass
    with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
        await proxy.session.ws_connect(f"{proxy.url}/queue/stream", origin="https://a.example")
    headers = {"Origin": "https://a.example", "Authorization": f"Bearer {TOKEN}"}
    for path in ("/lock/acquire", "/queue/produce", "/cache/write", "/store/set"):
        status, body = await proxy.call("POST", path, json={}, headers=headers)
        assert (status, body["error"]) == (403, "Cross-origin request refused")


async def test_dashboards_can_write(proxy: Proxy, visitor: Visitor) -> None:
    from playwright.async_api import expect

    name = f"page/{proxy.kind}"
    await proxy.call("POST", "/queue/produce", json={"queue": name, "body": "first"})
    page = await visitor.open(f"{proxy.url}/queue/#{name.replace('/', '%2F')}")
    await expect(page.get_by_role("table", name="messages")).to_contain_text("first")
    await page.get_by_role("button", name="Purge…").click()
    await page.get_by_role("dialog").get_by_role("button", name=re.compile("Purge")).click()
    await expect(page.get_by_text(f"Removed 1 message from {name}")).to_be_visible()

    await proxy.call("POST", "/lock/acquire", json={"client_id": "stuck", "lock_name": name})
    await page.goto(f"{proxy.url}/lock/")
    await page.get_by_role("button", name=name).click()
    await page.get_by_role("button", name="Release…").click()
    await page.get_by_label("Reason").fill("test")
    await page.get_by_role("button", name="Release", exact=True).click()
    await expect(page.get_by_text(f"Released {name} from stuck", exact=True)).to_be_visible()

    await page.goto(f"{proxy.url}/cache/")
    await page.get_by_role("button", name="Write a key").click()
    await page.get_by_label("Key", exact=True).fill(name)
    await page.get_by_label("Value", exact=True).fill("1")
    await page.get_by_role("button", name="Write", exact=True).click()
    await expect(page.get_by_role("status").filter(has_text=f"Wrote {name}")).to_be_visible()

    await page.goto(f"{proxy.url}/store/")
    await visitor.enter_token(page, TOKEN)
    await page.get_by_role("button", name="New secret").click()
    editor = page.get_by_role("dialog")
    await editor.get_by_label("Key").fill(name)
    await editor.get_by_label("Value").fill("secret")
    await editor.get_by_role("button", name="Save").click()
    await expect(editor).to_be_hidden()
    headers = {"Authorization": f"Bearer {TOKEN}"}
    _, body = await proxy.call("GET", f"/store/get?key={name}", headers=headers)
    assert body["value"] == "secret"


async def test_nginx_keeps_only_a_python_client_with_one_node(proxy: Proxy) -> None:
    async def count_nodes(agent: str) -> int:
        nodes = set()
        async with aiohttp.ClientSession(headers={"User-Agent": agent}) as session:
            for _ in range(6):
                async with session.get(f"{proxy.url}/lock/status", ssl=proxy.tls) as response:
                    nodes.add((await response.json())["id"])
        return len(nodes)

    assert await count_nodes("lock_manager") == (3 if proxy.kind == "haproxy" else 1)
    assert await count_nodes("curl") == 3


@pytest.mark.parametrize("proxy", ["nginx"], indirect=True)
async def test_nginx_uses_nodes_again_as_soon_as_they_are_back(
    proxy: Proxy, clusters: list[LiveCluster]
) -> None:
    async def get_status(prefix: str) -> int:
        async with proxy.session.get(f"{proxy.url}/{prefix}/healthz") as response:
            return response.status

    for prefix, cluster in zip(("lock", "queue", "cache", "store"), clusters, strict=True):
        try:
            for name in cluster.nodes:
                cluster.kill(name)
            assert await get_status(prefix) == 502
        finally:
            cluster.heal()
        assert await get_status(prefix) == 200
