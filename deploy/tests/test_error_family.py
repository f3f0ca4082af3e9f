"""All four clients raise the same family of exceptions for the same mistakes and failures."""

import asyncio
import pickle
from importlib import import_module

import pytest

from deploy.tests.test_client_conventions import CLIENTS, each_client
from testkit.cluster.ports import free_port
from testkit.fixtures.services import LAYOUTS, TOKEN

pytestmark = [pytest.mark.full, pytest.mark.cluster]

# Each class, with all classes of the family and all built-in ones that catch it.
FAMILY = {
    "Refused": {"Refused"},
    "InvalidArgument": {"InvalidArgument", "Refused", "TypeError", "ValueError"},
    "Unavailable": {"Unavailable"},
    "Misconfigured": {"Misconfigured", "Unavailable"},
    "Untrusted": {"Untrusted", "Misconfigured", "Unavailable"},
    "WrongService": {"WrongService", "Misconfigured", "Unavailable"},
}
LARGE = "x" * 2_000_000

# For each service, a write that takes a name, a value and a `ttl`.
WRITES = {
    "lock": lambda client, name, value, **options: client.lock(
        name, value=value, **options
    ).acquire(),
    "queue": lambda client, *args, **options: client.produce(*args, **options),
    "cache": lambda client, *args, **options: client.set(*args, **options),
    "secure": lambda client, *args, **options: client.set(*args, **options),
}


def catch(service, is_blocking, operation, **options):
    """Run an operation with a new client, and return the package's exception that it raises."""
    package = LAYOUTS[service].package
    module = import_module(f"{package}.blocking" if is_blocking else package)
    client_class, base_class = (getattr(module, name) for name in CLIENTS[service][:2])

    def run_blocking():
        with client_class(**options) as client:
            operation(client)

    async def run():
        async with client_class(**options) as client:
            await operation(client)

    with pytest.raises(base_class) as caught:
        run_blocking() if is_blocking else asyncio.run(run())
    return module, caught.value


def check(module, error, name):
    """Check which handlers catch an error, and that it survives pickling."""
    classes = {each: getattr(module, each) for each in FAMILY}
    classes |= {"TypeError": TypeError, "ValueError": ValueError}
    assert {each for each, cls in classes.items() if isinstance(error, cls)} == FAMILY[name]
    assert error.definite is True
    copy = pickle.loads(pickle.dumps(error))  # noqa: S301 - trusted data
    assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))
    assert "vendor" not in type(error).__module__


@pytest.fixture(autouse=True)
def _variables(environment, monkeypatch):
    for name, value in environment.items():
        monkeypatch.setenv(name, value)


@each_client
@pytest.mark.parametrize(
    ("name", "value", "options", "cause"),
    [
        pytest.param("", "v", {}, "key|name|queue", id="empty name"),
        pytest.param("a\x00", "v", {}, "NUL|control", id="NUL in name"),
        pytest.param("\ud800", "v", {}, "key|name|queue", id="surrogate in name"),
        pytest.param("n" * 100_000, "v", {}, r"\d{3}", id="long name"),
        pytest.param(7, "v", {}, "str", id="number as name"),
        pytest.param("a", "v", {"ttl": 0}, "ttl", id="ttl of 0"),
        pytest.param("a", "v", {"ttl": -5}, "ttl.*-5", id="negative ttl"),
        pytest.param("a", "v", {"ttl": "5"}, "ttl.*'5'", id="text as ttl"),
        pytest.param("a", float("nan"), {}, "nan", id="NaN"),
        pytest.param("a", LARGE, {}, r"1048576|1024|\d+ bytes", id="large value"),
    ],
)
def test_invalid_argument(service, is_blocking, name, value, options, cause):
    def write(client):
        return WRITES[service](client, name, value, **options)

    module, error = catch(service, is_blocking, write)
    check(module, error, "InvalidArgument")
    assert error.status in (400, 413)
    assert error.body["error"]
    with pytest.raises(ValueError, match=cause):
        raise error


@each_client
@pytest.mark.parametrize(
    ("mistake", "expected"),
    [
        ("malformed URL", "InvalidArgument"),
        ("missing CA file", "InvalidArgument"),
        ("no node", "Unavailable"),
        ("unknown certificate", "Untrusted"),
        ("https without TLS", "WrongService"),
    ],
)
def test_setup_mistake(clusters, monkeypatch, tmp_path, service, is_blocking, mistake, expected):
    monkeypatch.delenv("SECURE_STORE_CERT")
    options = {
        "malformed URL": {"urls": "a:b"},
        "missing CA file": {"tls": tmp_path / "ca.pem"},
        "no node": {"urls": f"127.0.0.1:{free_port()}", "timeout": 0.1},
        "unknown certificate": {"urls": clusters["secure"].urls},
        "https without TLS": {"urls": clusters["lock"].url.replace("http", "https")},
    }[mistake]
    check(*catch(service, is_blocking, CLIENTS[service][2], token=TOKEN, **options), expected)


@pytest.mark.parametrize("service", ["lock", "queue", "cache"])
@pytest.mark.parametrize("is_blocking", [False, True])
def test_http_url_of_a_tls_node(clusters, service, is_blocking):
    url = clusters["secure"].url.replace("https", "http")
    check(*catch(service, is_blocking, CLIENTS[service][2], urls=url), "WrongService")


@pytest.mark.parametrize("is_blocking", [False, True])
def test_refusal_names_the_version_in_force(clusters, is_blocking):
    with clusters["secure"].client() as store:
        version = store.set("versioned", 1).version
    module, error = catch(
        "secure", is_blocking, lambda store: store.set("versioned", 2, expected_version=99)
    )
    check(module, error, "Refused")
    assert f"current_version={version}" in str(error)


@pytest.mark.parametrize("service", ["queue", "cache", "secure"])
def test_unsupported_value_is_no_client_error(clusters, service):
    with clusters[service].client() as client, pytest.raises(TypeError) as caught:
        WRITES[service](client, "a", (1, 2))
    assert caught.type is TypeError


def test_unknown_outcome_of_the_queue_is_not_unavailable():
    queue = import_module("message_queue")
    assert not issubclass(queue.OutcomeUnknown, queue.Unavailable)
    assert queue.OutcomeUnknown("no response").definite is False


@pytest.mark.parametrize("is_blocking", [False, True])
def test_cache_fallbacks_do_not_hide_a_certificate_error(clusters, is_blocking):
    async def compute():
        return 1

    def memoize(cache):
        return cache.memoize(prefix="p", ttl=1)((lambda: 1) if is_blocking else compute)()

    for operation in (lambda cache: cache.get("a"), memoize):
        options = {"urls": clusters["secure"].urls, "miss_on_outage": True}
        module, error = catch("cache", is_blocking, operation, **options)
        check(module, error, "Untrusted")
        assert not isinstance(error, module.CacheUnavailable)
