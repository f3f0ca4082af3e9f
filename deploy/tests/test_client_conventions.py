"""The clients and commands of all four services follow the same conventions."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from importlib import import_module
from pathlib import Path

import pytest

from testkit.fixtures.clusters import LiveCluster
from testkit.fixtures.services import LAYOUTS, TOKEN

pytestmark = [pytest.mark.full, pytest.mark.cluster]

# For each service: the client class, the base exception, and a call that works on an empty cluster.
CLIENTS = {
    "lock": ("LockClient", "LockError", lambda client: client.holders("a")),
    "queue": ("QueueClient", "QueueError", lambda client: client.produce("a", 1)),
    "cache": ("CacheClient", "CacheError", lambda client: client.set("a", 1)),
    "secure": ("SecureClient", "SecureError", lambda client: client.set("a", 1)),
}
COMMANDS = {
    "lock": ["run", "a", "true"],
    "queue": ["send", "a", "1"],
    "cache": ["get", "a"],
}
IMPORT_PATH = os.pathsep.join(
    str(Path(import_module(layout.package).__file__).parents[1]) for layout in LAYOUTS.values()
)
each_client = pytest.mark.parametrize(
    ("service", "is_blocking"), [(name, flag) for name in CLIENTS for flag in (False, True)]
)


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    return tmp_path_factory.mktemp("clusters")


@pytest.fixture(scope="module")
def clusters(root):
    with contextlib.ExitStack() as stack:
        started = {}
        for name, layout in LAYOUTS.items():
            (root / name).mkdir()
            started[name] = stack.enter_context(
                contextlib.closing(LiveCluster(layout, root / name))
            )
            started[name].begin()
        yield started


@pytest.fixture(scope="module")
def environment(clusters, root):
    """Return the variables that `dev` would print, with URLs that have no scheme."""
    variables = {
        f"{LAYOUTS[name].package.upper()}_URL": ",".join(
            url.partition("://")[2] for url in cluster.urls
        )
        for name, cluster in clusters.items()
    }
    certificate = str(root / "secure" / "server.crt")
    return variables | {"SECURE_STORE_TOKEN": TOKEN, "SECURE_STORE_CERT": certificate}


def call(service, is_blocking, *args, **options):
    class_name, _, operation = CLIENTS[service]
    package = LAYOUTS[service].package
    if is_blocking:
        with getattr(import_module(f"{package}.blocking"), class_name)(*args, **options) as client:
            return operation(client)

    async def main():
        async with getattr(import_module(package), class_name)(*args, **options) as client:
            return await operation(client)

    return asyncio.run(main())


def exception(service, name):
    """Return a top-level exception, after checking that it derives from the package's base."""
    package = import_module(LAYOUTS[service].package)
    assert issubclass(getattr(package, name), getattr(package, CLIENTS[service][1]))
    return getattr(package, name)


@each_client
def test_arguments_default_to_the_environment(environment, monkeypatch, service, is_blocking):
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    assert call(service, is_blocking, timeout=timedelta(minutes=1)) is not None


@each_client
def test_timeout_of_zero_allows_an_attempt(environment, monkeypatch, service, is_blocking):
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    assert call(service, is_blocking, timeout=0) is not None


async def test_closing_the_asyncio_lock_client_releases_its_locks(clusters):
    async with clusters["lock"].client() as client, clusters["lock"].client() as other:
        await client.lock("closed", ttl=3600).acquire()
        assert await other.holders("closed")
        await client.close()
        assert await other.holders("closed") == []


async def test_repeated_batch_is_stored_once(clusters):
    async with clusters["queue"].client() as client:
        key = "k" * 1000
        ids = await client.produce_many("batches", [1, 1], idempotency_key=key)
        assert await client.produce_many("batches", [1, 1], idempotency_key=key) == ids
        other_ids = await client.produce_many("batches", [1, 1], idempotency_key="another")
        assert len({*ids, *other_ids}) == 4

        await client.subscribe("news", "reader")
        first = await client.publish_many("news", [1, 2], idempotency_key=key)
        second = await client.publish_many("news", [1, 2], idempotency_key=key)
        assert not first.duplicate
        assert second.duplicate is not False  # It is None if the client had to resend the request.


# With a timeout of an hour, these tests finish only if the client does not retry.


@each_client
def test_other_service_is_named(clusters, root, service, is_blocking):
    if service == "secure":
        url = clusters["lock"].url.replace("http", "https")
        with pytest.raises(exception(service, "SecureError"), match="does not use TLS"):
            call(service, is_blocking, url, token=TOKEN, timeout=3600)
        return
    other, name = ("cache", "mesi-cache") if service == "lock" else ("lock", "lock-manager")
    with pytest.raises(exception(service, "WrongService"), match=f"is a {name} node"):
        call(service, is_blocking, clusters[other].urls, timeout=3600)


@each_client
def test_untrusted_certificate_is_named(clusters, service, is_blocking):
    with pytest.raises(exception(service, "Untrusted"), match="certificate"):
        call(service, is_blocking, clusters["secure"].urls, token=TOKEN, timeout=3600)


@each_client
@pytest.mark.parametrize(
    "options", [{"urls": "a:b"}, {"token": "a\nb"}, {"timeout": -1}, {"tls": "?"}]
)
def test_invalid_argument_is_rejected(service, is_blocking, options):
    with pytest.raises(ValueError, match=r"URL|token|timeout|\?"):
        call(service, is_blocking, **{"urls": "127.0.0.1:1", "token": TOKEN, **options})


@each_client
@pytest.mark.parametrize("host", ["127.0.0.1:1", "localhost:1"])
def test_network_error_becomes_the_package_exception(service, is_blocking, host):
    with pytest.raises(exception(service, CLIENTS[service][1]), match=r"refused|timed out"):
        call(service, is_blocking, host, token=TOKEN, timeout=0.3)


@pytest.mark.parametrize("service", COMMANDS)
def test_commands_detect_another_service(clusters, service):
    other, name = ("cache", "mesi-cache") if service == "lock" else ("lock", "lock-manager")
    package = LAYOUTS[service].package
    variables = {"PYTHONPATH": IMPORT_PATH, f"{package.upper()}_URL": clusters[other].url}
    for arguments in (["status"], COMMANDS[service]):
        result = subprocess.run(
            [sys.executable, "-m", package, *arguments],
            env=os.environ | variables,
            capture_output=True,
            text=True,
            timeout=60,
        )
        assert result.returncode
        assert f"is a {name} node" in result.stdout + result.stderr


WEB_APPLICATION = """
import asyncio, time
from lock_manager.blocking import LockClient
from mesi_cache.blocking import CacheClient
from message_queue.blocking import QueueClient
from secure_store.blocking import SecureClient

locks, cache, queue, store = LockClient(), CacheClient(), QueueClient(), SecureClient()

def count():
    with locks.lock("counter", wait=60):
        number = cache.get(KEY, 0) + 1
        time.sleep(0.001)
        cache.set(KEY, number)
        store.set("counter", number)
        queue.produce("counted", number)
    return number

count()  # With --preload, this runs before the fork and before gevent's patches.

def application(environ, start_response):
    number = count()
    try:
        asyncio.get_running_loop()  # Django would reject database calls if this succeeded.
    except RuntimeError:
        start_response("200 OK", [])
        return [str(number).encode()]
"""


@pytest.mark.skipif(sys.platform == "win32", reason="gunicorn requires fork")
@pytest.mark.parametrize("worker", ["gevent", "gthread"])
def test_blocking_clients_work_in_preloaded_gunicorn_workers(environment, tmp_path, worker):
    (tmp_path / "web.py").write_text(f"KEY = {worker!r}\n{WEB_APPLICATION}")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
        options = [
            "--preload",
            "-w2",
            "--threads=4",
            "-k",
            worker,
            f"--bind=fd://{listener.fileno()}",
        ]
        server = subprocess.Popen(
            [sys.executable, "-m", "gunicorn", *options, "--no-control-socket", "web"],
            cwd=tmp_path,
            env=os.environ | environment | {"PYTHONPATH": IMPORT_PATH},
            pass_fds=[listener.fileno()],
        )
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def fetch(_):
        with opener.open(url, timeout=90) as response:
            return int(response.read())

    try:
        with ThreadPoolExecutor(8) as pool:
            assert sorted(pool.map(fetch, range(40))) == list(range(2, 42))
    finally:
        server.terminate()
        server.wait()
