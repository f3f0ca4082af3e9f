"""Tests of fetching keys from an issuer on loopback."""

import gzip
import json
import ssl
from unittest import mock

import aiohttp
import pytest

from secure_store.node.logins.issuer import (
    DISCOVERY_PATH,
    MAX_DOCUMENT_BYTES,
    MAX_KEYS,
    IssuerError,
    load_keys,
)
from secure_store.node.logins.jwt_entries import IssuerConfig
from secure_store.transport.tls import make_certificate
from secure_store.vendor.nodekit.peers import resolver
from store_support.jwt_issuer import running_issuer, signer


@pytest.fixture
def issuer():
    with running_issuer() as running:
        yield running


def key_set(count):
    return json.dumps({"keys": [signer().jwk] * count}).encode()


@pytest.mark.parametrize("suffix", ["", "/", DISCOVERY_PATH])
async def test_discovery_returns_the_keys_and_the_issuer(issuer, suffix):
    loaded = await load_keys(IssuerConfig(discovery_url=issuer.url + suffix))
    assert (loaded.issuer, [key.pem for key in loaded.keys]) == (issuer.url, [signer().pem])


async def test_keys_are_fetched_only_from_the_configured_issuer(issuer):
    with running_issuer() as other:
        for status, document in (
            (302, {}),
            (200, {"issuer": issuer.url, "jwks_uri": other.url}),
            (200, {"issuer": other.url, "jwks_uri": issuer.url}),
        ):
            response = status, {"Location": other.url}, json.dumps(document).encode()
            issuer.overrides[DISCOVERY_PATH] = response
            with pytest.raises(IssuerError, match=r"302|another issuer"):
                await load_keys(IssuerConfig(discovery_url=issuer.url))
        assert other.requests == []


@pytest.mark.parametrize(
    "url",
    [
        "http://issuer.invalid",
        "http://127.0.0.1.invalid",
        "https://user:password@issuer.invalid",
        "file:///keys.json",
        "issuer.invalid/keys",
        "https://[",
    ],
)
async def test_insecure_or_malformed_url_is_not_requested(url):
    with mock.patch.object(aiohttp.ClientSession, "get") as get, pytest.raises(IssuerError):
        await load_keys(IssuerConfig(jwks_url=url))
    get.assert_not_called()


async def test_unusable_response_is_an_error(issuer):
    for headers, body, reason in (
        ({}, key_set(1) + b" " * MAX_DOCUMENT_BYTES, "more than"),
        ({}, key_set(MAX_KEYS + 1), f"<= {MAX_KEYS}"),
        ({}, key_set(0), "no public key"),
        ({}, b"<html>", "unexpected document"),
        ({}, b'{"keys":' + b"[" * 5000, "unexpected document"),
        ({"Content-Encoding": "gzip"}, gzip.compress(key_set(1)), "unexpected document"),
        ({"Content-Length": "9999"}, key_set(1), "not completed"),
    ):
        issuer.overrides["/"] = 200, headers, body
        with pytest.raises(IssuerError, match=reason):
            await load_keys(IssuerConfig(jwks_url=issuer.url))


async def test_issuer_must_have_a_trusted_certificate_for_its_host(tmp_path, monkeypatch):
    resolve = resolver.resolve
    monkeypatch.setattr(resolver, "resolve", lambda _, port: resolve("127.0.0.1", port))
    make_certificate(tmp_path / "crt", tmp_path / "key", ("issuer.invalid",))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "crt", tmp_path / "key")
    ca_pem = "\ufeff" + (tmp_path / "crt").read_text().replace("\n", "\r\n")
    with running_issuer(context) as issuer:
        url = issuer.url.replace("127.0.0.1", "issuer.invalid")
        for config in (
            IssuerConfig(jwks_url=url),
            IssuerConfig(jwks_url=url, ca_pem="ca.pem"),
            IssuerConfig(jwks_url=url.replace("issuer", "other"), ca_pem=ca_pem),
        ):
            with pytest.raises(IssuerError, match="certificate"):
                await load_keys(config)
        assert issuer.requests == []
        assert (await load_keys(IssuerConfig(jwks_url=url, ca_pem=ca_pem))).keys


def test_fake_issuer_starts_without_a_reverse_lookup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("socket.getfqdn")
    with running_issuer() as issuer:
        assert issuer.url.startswith("http://127.0.0.1:")
