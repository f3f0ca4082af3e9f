"""The clients name the remedy for a beginner's mistakes, and keep secrets out of a `repr`."""

import asyncio
import pprint
from importlib import import_module

import pytest

import lock_manager
import mesi_cache
import message_queue
import secure_store
from deploy.tests.test_client_conventions import CLIENTS, call, each_client, exception
from testkit.cluster import until
from testkit.cluster.ports import free_port
from testkit.fixtures.services import LAYOUTS, TOKEN


def redirect_default_address(monkeypatch, package):
    """Move the default address to a reserved port without a server, and warn without a delay."""
    address, client = f"127.0.0.1:{free_port()}", f"{package}.vendor.nodekit.client"
    monkeypatch.delenv(f"{package.upper()}_URL", raising=False)
    for module in ("settings", "arguments"):
        monkeypatch.setattr(import_module(f"{client}.{module}"), "DEFAULT_ADDRESS", address)
    monkeypatch.setattr(import_module(f"{client}.first_contact"), "WARNING_DELAY_S", 0)


@each_client
def test_error_at_the_default_address_names_the_remedy(monkeypatch, service, is_blocking):
    package = LAYOUTS[service].package
    redirect_default_address(monkeypatch, package)
    error_type = exception(service, CLIENTS[service][1])
    remedy = f"{package.replace('_', '-')} dev.*{package.upper()}_URL"
    with pytest.raises(error_type, match=remedy):
        call(service, is_blocking, token=TOKEN, timeout=0.1)
    with pytest.raises(error_type) as caught:
        call(service, is_blocking, f"127.0.0.1:{free_port()}", token=TOKEN, timeout=0.1)
    assert "_URL" not in str(caught.value)


# The cache's client does not retry before its first response.
@pytest.mark.parametrize("service", ["lock", "queue", "secure"])
async def test_client_warns_while_it_retries(monkeypatch, caplog, service):
    package = LAYOUTS[service].package
    redirect_default_address(monkeypatch, package)
    class_name, _, operation = CLIENTS[service]
    async with getattr(import_module(package), class_name)(token=TOKEN, timeout=3600) as client:
        calls = [asyncio.create_task(operation(client)) for _ in range(3)]
        await until(lambda: f"{package.upper()}_URL" in caplog.text, "a warning")
        for task in calls:
            assert task.cancel()
        await asyncio.wait(calls)
    assert [record.levelname for record in caplog.records].count("WARNING") == 1


@pytest.mark.parametrize(
    ("package", "create"),
    [
        ("lock_manager", lock_manager.LockClient),
        ("lock_manager", lambda url: lock_manager.LockClient(url).lock("a")),
        ("message_queue", message_queue.QueueClient),
        ("mesi_cache", mesi_cache.CacheClient),
        ("mesi_cache", lambda url: mesi_cache.CacheNode(id="a", addr=url)),
        ("secure_store", secure_store.SecureClient),
    ],
)
def test_plain_with_names_the_blocking_module(package, create):
    manager = create(f"127.0.0.1:{free_port()}")
    with pytest.raises(TypeError, match=f"async with.*{package}.blocking"), manager:
        pytest.fail("the block must not run")


@pytest.mark.parametrize(
    "result",
    [
        secure_store.Entry("s3cret", 4711),
        secure_store.Change("set", "key", 4711, "s3cret"),
        secure_store.NewToken("s3cret", "4711"),
        secure_store.NewSecretId("role", "s3cret", "4711"),
        mesi_cache.Entry("s3cret", 4711, None),
    ],
)
def test_repr_hides_the_secret(result):
    for text in (str(result), pprint.pformat(result, width=1), str(result.__rich_repr__())):
        assert "s3cret" not in text
        assert "4711" in text
