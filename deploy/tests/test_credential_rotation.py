"""Tokens and certificate authorities can be replaced under running clients and commands."""

import asyncio
import os
import shutil
import sys
import threading
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, closing, suppress
from importlib import import_module
from pathlib import Path

import pytest

from lock_manager import LockClient
from lock_manager.vendor.nodekit.client.failover import waits
from message_queue import QueueClient
from nodekit.tests.test_tls import make_certificate, save_pem
from secure_store import SecureClient, Trust, Unauthenticated
from secure_store.transport.tls import make_certificate as make_store_certificate
from store_support.cluster import make_pair
from testkit.browser import tokens_file
from testkit.cluster import Cluster, Reply, until

pytestmark = [pytest.mark.full, pytest.mark.cluster]

ROOT = Path(__file__).parents[2]
COMMANDS = {
    "lock_manager": lambda view: [
        str(ROOT / "distributed-lock-py/src/main.py"),
        f"--raft_addr={view.bind('raft')}",
        f"--http_addr={view.bind()}",
        f"--peers={view.bind('raft')}",
        f"--peer_http_addrs={view.bind()}",
    ],
    "message_queue": lambda view: [
        str(ROOT / "queue-py/main.py"),
        f"--addr={view.bind()}",
        f"--peers={view.bind()}",
    ],
    "mesi_cache": lambda view: [str(ROOT / "cache-py/main.py"), f"--addr={view.bind()}"],
}
CALLS = {
    "lock_manager": ("LockClient", lambda client: client.holders("a")),
    "message_queue": ("QueueClient", lambda client: client.produce("a", 1)),
    "mesi_cache": ("CacheClient", lambda client: client.set("a", 1)),
}


class Node:
    """A node with TLS and tokens, and the files of its clients."""

    def __init__(self, package, root):
        self.root, self.ca_file, self.token_file = root, root / "clients.pem", root / "app.token"
        self.tokens = {"operator": "admin", "token0": "write"}
        self.token_file.write_text("token0\n")
        self.issue_certificate()
        self.trust_certificate()
        flags = [f"--tls_{name}={root / 'node.pem'}" for name in ("cert", "key")]
        flags += ["--id=node", tokens_file(root, **self.tokens)]
        self.cluster = Cluster(
            lambda view: [sys.executable, *COMMANDS[package](view), *flags],
            1,
            root=root,
            cwd=root,
            channels=("http", "raft"),
            scheme="https",
            headers={"Authorization": "Bearer operator"},
        )

    @property
    def url(self):
        return self.cluster.url(0).replace("127.0.0.1", "localhost")

    @property
    def options(self):
        return {"token": self.token_file.read_text, "tls": self.ca_file, "timeout": 60}

    def issue_certificate(self):
        save_pem(self.root, "node", make_certificate(os.urandom(4).hex()))

    def trust_certificate(self):
        shutil.copy(self.root / "node.pem", self.ca_file)

    async def restart(self):
        await self.cluster.nodes[0].terminate()
        self.cluster.start(0)
        await self.cluster.ready(0)

    async def get(self, path, bearer="operator"):
        async with self.cluster.client(0, {"Authorization": f"Bearer {bearer}"}) as client:
            reply = await client.get(path)
        assert isinstance(reply, Reply), reply
        return reply

    async def rotate_token(self):
        """Add a token, give it to the clients, and revoke their previous one."""
        old, new = self.token_file.read_text().strip(), f"token{os.urandom(4).hex()}"

        async def has_status(token, status):
            return (await self.get("/status", token)).status == status

        self.tokens[new] = "write"
        tokens_file(self.root, **self.tokens)
        await until(lambda: has_status(new, 200))
        self.token_file.write_text(f"{new}\r\n")
        del self.tokens[old]
        tokens_file(self.root, **self.tokens)
        await until(lambda: has_status(old, 401))

    async def rotate_everything(self):
        await self.rotate_token()
        await self.cluster.nodes[0].terminate()
        self.issue_certificate()
        self.trust_certificate()
        self.cluster.start(0)
        await self.cluster.ready(0)
        await self.rotate_token()

    async def has_waiters(self, count):
        return (await self.get("/status")).json["waiters"] == count


@asynccontextmanager
async def running_node(package, root):
    node = Node(package, root)
    async with node.cluster:
        yield node


@pytest.mark.parametrize("package", CALLS)
async def test_calls_use_the_new_credentials(tmp_path, package):
    name, call = CALLS[package]
    async with running_node(package, tmp_path) as node:
        blocking = getattr(import_module(f"{package}.blocking"), name)(node.url, **node.options)
        async with getattr(import_module(package), name)(node.url, **node.options) as client:
            with closing(blocking):
                first_results = [await call(client), call(blocking)]
                await node.rotate_everything()
                results = [await call(client), call(blocking)]
    assert list(map(type, results)) == list(map(type, first_results))


@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize("package", CALLS)
async def test_calls_continue_while_the_token_function_hangs(
    tmp_path, monkeypatch, package, is_blocking
):
    def read_token():
        if not is_released.is_set():
            is_hung.set()
            assert is_released.wait(60)
            is_hung.clear()
        return node.token_file.read_text()

    async def run_call():
        return await (asyncio.to_thread(call, client) if is_blocking else call(client))

    name, call = CALLS[package]
    module = import_module(f"{package}.blocking" if is_blocking else package)
    monkeypatch.setattr(f"{package}.vendor.nodekit.client.credentials.TOKEN_CACHE_S", 0)
    is_hung, is_released = threading.Event(), threading.Event()
    is_released.set()
    async with running_node(package, tmp_path) as node, AsyncExitStack() as stack:
        client = getattr(module, name)(node.url, **node.options | {"token": read_token})
        if is_blocking:
            stack.enter_context(closing(client))
        else:
            await stack.enter_async_context(client)
        stack.callback(is_released.set)
        await run_call()
        is_released.clear()
        await node.restart()  # The queue's client needs the token only for a new connection.
        await run_call()
        await until(is_hung.is_set)

        await node.rotate_token()
        await node.restart()
        rejected = asyncio.create_task(run_call())
        await asyncio.wait([rejected], timeout=3)  # This outlasts the retries for a new token.
        assert not rejected.done()
        is_released.set()
        await rejected


async def test_consumer_keeps_receiving(tmp_path):
    async with (
        running_node("message_queue", tmp_path) as node,
        QueueClient(node.url, **node.options) as client,
        aclosing(client.consume("jobs")) as messages,
    ):
        arrival = asyncio.ensure_future(anext(messages))
        await node.rotate_everything()
        await client.produce("jobs", 1)
        async with await arrival as message:
            assert message.body == 1


async def test_elect_keeps_its_job_and_its_candidates(tmp_path, import_path):
    async def elect(value):
        job = f"import sys; print({value!r}, flush=True); sys.stdin.readline()"
        return await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "lock_manager", "elect", "--url", node.url, "--ttl", "60"),
            *("--token_file", node.token_file, "--ca", node.ca_file, "election", value),
            *("--", sys.executable, "-c", job),
            env=os.environ | {"PYTHONPATH": import_path},
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )

    async with running_node("lock_manager", tmp_path) as node:
        processes = [await elect("first")]
        try:
            assert (await processes[0].stdout.readline()).strip() == b"first"
            processes.append(await elect("second"))
            await until(lambda: node.has_waiters(1))
            await node.rotate_everything()
            await processes[0].communicate(b"\n")
            assert (await processes[1].communicate(b"\n"))[0].strip() == b"second"
            assert [process.returncode for process in processes] == [0, 0]
        finally:
            for process in processes:
                with suppress(ProcessLookupError):
                    process.kill()


async def test_candidate_reports_an_untrusted_node_and_recovers(tmp_path, caplog, monkeypatch):
    # If the restart is slow, the first warning reports a refused connection instead.
    monkeypatch.setattr(waits, "OUTAGE_REMINDER_S", 1.0)
    async with (
        running_node("lock_manager", tmp_path) as node,
        LockClient(node.url, **node.options) as client,
    ):
        lock = {"lock_name": "election", "client_id": "leader"}
        async with node.cluster.client(0) as operator:
            assert (await operator.post("/acquire", lock)).status == 200
        campaign = asyncio.create_task(client.campaign("election").acquire())
        await until(lambda: node.has_waiters(1))
        node.issue_certificate()
        await node.restart()
        await until(lambda: "certificate verify failed" in caplog.text)
        node.trust_certificate()
        async with node.cluster.client(0) as operator:
            assert (await operator.post("/release", lock)).status == 200
        assert await campaign


async def test_store_client_uses_the_new_token_and_certificate(tmp_path):
    async with make_pair(tmp_path) as pair:
        options = {"tls": Trust(cert=tmp_path / "server.crt"), "timeout": 60}
        async with SecureClient(pair.urls, "token-admin-123", **options) as admin:
            tokens = [await admin.create_token("admin")]
            async with SecureClient(pair.urls, lambda: tokens[-1].token, **options) as store:
                await store.set("a", 1)
                tokens.append(await admin.create_token("admin"))
                await admin.revoke_token(tokens[0].accessor)
                await store.set("a", 2)

                await pair.terminate_all()
                paths = [tmp_path / "server.crt", tmp_path / "server.key"]
                for path in paths:
                    path.unlink()
                make_store_certificate(*paths, ())
                await pair.start_all()
                assert (await store.get("a")).value == 2

                await admin.revoke_token(tokens[1].accessor)
                with pytest.raises(Unauthenticated):
                    await store.set("a", 3)
