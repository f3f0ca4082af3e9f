"""Tests of fetching an issuer's keys through a proxy on loopback."""

import asyncio
import ssl

import pytest
from msgspec.structs import replace

from secure_store import config
from secure_store.node.logins.issuer import IssuerError, load_keys
from secure_store.node.logins.jwt_entries import IssuerConfig
from secure_store.transport.tls import make_certificate
from store_support.cluster import files_under, make_pair
from store_support.connect_proxy import running_proxy
from store_support.jwt_issuer import ROLE, running_issuer, signer
from store_support.shared_pair import Store


def parse(url, *flags):
    return config.parse(["--id=a", "--addr=127.0.0.1:1", f"--issuer_proxy={url}", *flags], {})


@pytest.fixture
def issuer(tmp_path):
    make_certificate(tmp_path / "crt", tmp_path / "key", ("127.0.0.1",))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "crt", tmp_path / "key")
    with running_issuer(context) as running:
        yield running


@pytest.fixture
def trusted(issuer, tmp_path):
    ca_pem = (tmp_path / "crt").read_text()
    return IssuerConfig(discovery_url=issuer.url, ca_pem=ca_pem, bearer_token="r3v")


async def test_proxy_relays_both_requests_without_seeing_the_token(issuer, trusted):
    async with running_proxy() as (url, heads):
        assert (await load_keys(trusted, parse(url).issuer_proxy)).keys
    assert [(head.split()[0], b"r3v" in head) for head in heads] == [(b"CONNECT", False)] * 2
    assert [token for _, token in issuer.requests] == ["Bearer r3v"] * 2


async def test_checks_of_the_issuer_apply_behind_a_proxy(issuer, trusted):
    issuer.overrides["/moved"] = 302, {"Location": issuer.url}, b""
    async with running_proxy() as (url, _):
        for change, reason in (
            ({"ca_pem": ""}, "not trusted"),
            ({"jwks_url": issuer.url.replace("127.0.0.1", "issuer.invalid")}, "not trusted"),
            ({"jwks_url": "http://issuer.invalid"}, "expected an https"),
            ({"jwks_url": f"{issuer.url}/moved"}, "302"),
        ):
            with pytest.raises(IssuerError, match=reason):
                await load_keys(replace(trusted, **change), parse(url).issuer_proxy)


async def test_direct_fetches_ignore_the_proxy_and_the_environment(trusted, monkeypatch):
    async with running_proxy() as (url, heads):
        monkeypatch.setenv("https_proxy", url)
        monkeypatch.setenv("no_proxy", "")
        await load_keys(trusted)
        await load_keys(trusted, parse(url, "--issuer_no_proxy=svc,127.0.0.1").issuer_proxy)
        with running_issuer() as plain:
            await load_keys(IssuerConfig(jwks_url=plain.url), parse(url).issuer_proxy)
    assert heads == []


def test_direct_hosts_match_whole_labels():
    proxy = parse("http://proxy:3128", "--issuer_no_proxy=.SVC, a.example,[0::1]").issuer_proxy
    hosts = "kubernetes.default.svc", "a.example.", "::1", "ba.example", "svc.example"
    assert list(filter(proxy.serves, hosts)) == ["ba.example", "svc.example"]
    with pytest.raises(config.ConfigError, match="ranges"):
        parse("http://proxy:3128", "--issuer_no_proxy=10.0.0.0/8")


async def test_errors_omit_the_credentials(trusted):
    async with running_proxy() as (url, _):
        with pytest.raises(IssuerError, match="407") as raised:
            await load_keys(trusted, parse(url.replace("store", "other")).issuer_proxy)
    texts = [str(raised.value), repr(parse(url))]
    for malformed in ("u:hunter2@p:1", "http://u:hunter2/x@p:1", "http://u:[hunter2]@p:x"):
        with pytest.raises(config.ConfigError) as raised:
            parse(malformed)
        texts.append(str(raised.value))
    assert not any("hunter2" in text or "Basic" in text for text in texts)


@pytest.mark.cluster
@pytest.mark.full
async def test_node_follows_a_rotation_through_the_proxy(issuer, trusted, tmp_path, monkeypatch):
    async def write(path, body):
        result = await asyncio.to_thread(Store(pair).send, "POST", f"/v1/{path}", body)
        assert result.status in (200, 204), result.json

    async with running_proxy() as (url, heads):
        monkeypatch.setenv("SECURE_STORE_NODE_ISSUER_PROXY", url)
        async with make_pair(tmp_path) as pair:
            await write("sys/auth/jwt", {"type": "jwt"})
            await write("auth/jwt/config", {"jwks_url": issuer.url, "jwks_ca_pem": trusted.ca_pem})
            await write("auth/jwt/role/ci", ROLE)
            issuer.signers = [signer("second")]
            await write("auth/jwt/login", {"role": "ci", "jwt": signer("second").sign()})
    assert len(heads) >= len(issuer.requests) >= 2
    assert not any(b"hunter2" in path.read_bytes() for path in files_under(tmp_path))
