"""The clients and commands of all four services follow the same conventions."""

import asyncio
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from importlib import import_module

import pytest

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
each_client = pytest.mark.parametrize(
    ("service", "is_blocking"), [(name, flag) for name in CLIENTS for flag in (False, True)]
)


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
def test_commands_detect_another_service(clusters, import_path, service):
    other, name = ("cache", "mesi-cache") if service == "lock" else ("lock", "lock-manager")
    package = LAYOUTS[service].package
    variables = {"PYTHONPATH": import_path, f"{package.upper()}_URL": clusters[other].url}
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


def test_closing_the_blocking_lock_client_ends_its_observers(clusters):
    client = import_module("lock_manager.blocking").LockClient(clusters["lock"].urls)
    leaders = client.observe("observed")
    assert next(leaders) is None
    with ThreadPoolExecutor(1) as pool:
        remaining = pool.submit(list, leaders)
        client.close()
        assert remaining.result(60) == []
