"""Tests of the access modes, and of the requests that each mode accepts."""

import itertools
from dataclasses import replace
from pathlib import Path

import pytest

from nodekit.config.access import Access, AccessMode, choose_access
from nodekit.config.addresses import Address
from nodekit.config.cluster_secret import ClusterSecret
from nodekit.config.settings import ConfigError, NodeConfig
from nodekit.http.errors import ApiError
from nodekit.http.health import healthz
from nodekit.http.origins import Origins
from nodekit.http.routes import Route

LOOPBACK, LAN = Address("127.0.0.1", 80), Address("node1", 80)
READ = Route("GET", "/status", healthz, "")
CONSUME, PAGE = replace(READ, is_safe=False), replace(READ, is_static=True)
MAC = "a" * 64


def accepts(mode, headers, route=READ, method="GET"):
    access = Access(mode, (Address("0.0.0.0", 80), LAN), has_tokens=mode is AccessMode.SECURED)
    try:
        Origins("http", access).check(method, {"Host": "localhost:80", **headers}, route)
    except ApiError as error:
        assert error.status == 403  # noqa: PT017 - the callers compare both outcomes
        return False
    return True


@pytest.mark.parametrize(
    ("addresses", "has_tokens", "has_secret", "is_insecure"),
    list(
        itertools.product(
            [(LOOPBACK,), (LAN,), (LOOPBACK, LAN), (Address("0.0.0.0", 80), LOOPBACK)],
            *[(False, True)] * 3,
        )
    ),
)
def test_node_has_one_mode_or_does_not_start(addresses, has_tokens, has_secret, is_insecure):
    config = NodeConfig(
        node_id="a",
        tokens_file=Path("tokens.json") if has_tokens else None,
        cluster_secret=ClusterSecret(b"s") if has_secret else None,
        insecure=is_insecure,
    )
    if is_insecure:
        assert choose_access(config, *addresses).mode is AccessMode.INSECURE
    elif has_tokens and has_secret:
        assert choose_access(config, *addresses).mode is AccessMode.SECURED
    elif addresses == (LOOPBACK,) and not has_tokens:
        assert choose_access(config, *addresses).mode is AccessMode.DEVELOPMENT
    else:
        with pytest.raises(ConfigError, match="--insecure") as refusal:
            choose_access(config, *addresses)
        assert ("token create" in str(refusal.value)) != has_tokens
        assert ("--cluster_secret_file" in str(refusal.value)) != has_secret


@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "blog.test:80"},
        {"Host": "localhost.blog.test"},
        {"Host": "127.0.0.1.blog.test:80"},
        {"Host": "0.0.0.0:80"},
        {"Host": "[::ffff:7f00:1]:80"},
        {"Host": ""},
        {"Via": "1.1 proxy"},
        {"X-Real-IP": "127.0.0.1"},
        {"X-Forwarded-Proto": "https"},
        {"X-Forwarded-For": "127.0.0.1"},
        {"X-Forwarded-For": "192.0.2.1", "X-Forward": "false"},
        {"X-Forwarded-For": "127.0.0.1, 192.0.2.1", "X-Forward": "false"},
        {"X-Forwarded-For": "127.0.0.1", "X-Forward": "false", "X-Forwarded-Host": "a.test"},
        {"Forwarded": "for=127.0.0.1"},
        {"Forwarded": f'for="127.0.0.1";mac={MAC}, for=192.0.2.1'},
    ],
)
def test_only_development_mode_rejects_proxies_and_other_names(headers):
    for mode, route in itertools.product(AccessMode, (READ, PAGE, None)):
        assert accepts(mode, headers, route) == (mode is not AccessMode.DEVELOPMENT)


@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "LOCALHOST"},
        {"Host": "127.0.0.2:9000"},
        {"Host": "[::1]:80"},
        {"User-Agent": "Mozilla/5.0 (Windows NT 10.0) WindowsPowerShell/5.1"},
        {"Sec-Fetch-Site": "none"},
        {"Sec-Fetch-Site": "same-origin"},
        {"Origin": "http://localhost:80"},
        {"Origin": "http://[::1]:80", "Sec-Fetch-Site": "cross-site"},
        {"Origin": "http://node1:80"},
        {"X-Forwarded-For": "::1", "X-Forward": "false"},
        {"Forwarded": f'for="127.0.0.1";mac={MAC}'},
    ],
)
def test_every_mode_accepts_local_programs_and_its_own_pages(headers):
    for mode, method in itertools.product(AccessMode, ("GET", "POST")):
        assert accepts(mode, headers, CONSUME, method)


@pytest.mark.parametrize("mode", AccessMode)
@pytest.mark.parametrize(
    "headers",
    [
        {"Sec-Fetch-Site": "cross-site"},
        {"Sec-Fetch-Site": "same-site"},
        {"Origin": "http://blog.test"},
        {"Origin": "https://localhost:443"},
        {"Origin": "null"},
    ],
)
def test_other_sites_reach_only_pages_and_reads_that_need_a_token(mode, headers):
    assert accepts(mode, headers, PAGE)
    assert accepts(mode, headers, READ) == (mode is AccessMode.SECURED)
    assert not accepts(mode, headers, CONSUME)
    assert not accepts(mode, headers, READ, "POST")
    assert not accepts(mode, headers | {"Upgrade": "websocket"}, PAGE)
