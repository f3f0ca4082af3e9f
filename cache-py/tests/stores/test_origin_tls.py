"""TLS with a private CA and a client certificate, for a real Redis and a real nginx."""

import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from urllib.parse import urlencode

import pytest
from cryptography.hazmat.primitives import serialization

from cache_support.origin_servers import needs_nginx, needs_redis, nginx_origin, redis_server
from mesi_cache import CacheNode, CacheUnavailable, ConfigError, config
from testkit.certificates import dated_certificate
from testkit.cluster import free_port

pytestmark = [pytest.mark.cluster, pytest.mark.full]

FILES = {"ssl_ca_certs": "ca.pem", "ssl_certfile": "client.pem", "ssl_keyfile": "client.key"}


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """Create the certificates, under a name with an @ like that of a systemd unit."""
    directory, authority = tmp_path / "mesi-cache@1", dated_certificate(30, name="ca")
    directory.mkdir()
    (directory / "ca.pem").write_bytes(authority.pem)
    for name in ("server", "client"):
        certificate = dated_certificate(30, name=name, issuer=authority)
        certificate.install(directory / f"{name}.pem", directory / f"{name}.key")
    encrypted_key = certificate.key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.BestAvailableEncryption(b"passphrase"),
    )
    (directory / "encrypted.key").write_bytes(encrypted_key)
    return directory


@pytest.fixture(
    params=[pytest.param("redis", marks=needs_redis), pytest.param("nginx", marks=needs_nginx)]
)
async def url(
    request: pytest.FixtureRequest, tmp_path: Path, directory: Path
) -> AsyncIterator[str]:
    """Run a server that requires a client certificate."""
    ca, cert, key = (str(directory / name) for name in ("ca.pem", "server.pem", "server.key"))
    if request.param == "redis":
        port = free_port()
        flags = ("--tls-ca-cert-file", ca, "--tls-cert-file", cert, "--tls-key-file", key)
        async with redis_server(tmp_path, "--tls-port", str(port), *flags):
            yield f"rediss://127.0.0.1:{port}/0"
    else:
        tls = f"ssl_certificate {cert}; ssl_certificate_key {key}; "
        tls += f"ssl_client_certificate {ca}; ssl_verify_client on;"
        async with nginx_origin(tmp_path, {}, tls) as origin:
            yield origin.url


def with_files(url: str, directory: Path, files: dict[str, str]) -> str:
    paths = {option: directory / name for option, name in files.items()}
    return f"{url}?{urlencode(paths, safe='/@')}"


async def test_files_can_move_without_moving_the_store(
    url: str, directory: Path, tmp_path: Path
) -> None:
    flags = {"addr": f"127.0.0.1:{free_port()}", "data_dir": tmp_path / "node"}
    async with CacheNode(
        store=with_files(url, directory, FILES), write_policy="through", **flags
    ) as node:
        await node.set("k", 1)
    store = with_files(url, shutil.move(directory, tmp_path / "renewed files"), FILES)
    async with CacheNode(store=store, **flags) as node:
        assert await node.get("k") == 1
    async with CacheNode(store=url, **flags) as node:  # The value is only in the store.
        with pytest.raises(CacheUnavailable, match="CERTIFICATE_VERIFY_FAILED"):
            await node.get("k")


@pytest.mark.parametrize("mistake", ["host name", "no client certificate"])
async def test_both_sides_are_verified(
    url: str, directory: Path, tmp_path: Path, mistake: str
) -> None:
    if mistake == "host name":
        store = with_files(url.replace("127.0.0.1", "localhost"), directory, FILES)
    else:
        store = with_files(url, directory, {"ssl_ca_certs": "ca.pem"})
    async with CacheNode(
        f"127.0.0.1:{free_port()}", data_dir=tmp_path / "node", store=store
    ) as node:
        with pytest.raises(CacheUnavailable, match="mismatch" if mistake == "host name" else None):
            await node.set("k", 1)


@pytest.mark.parametrize("scheme", [pytest.param("rediss", marks=needs_redis), "https"])
@pytest.mark.parametrize(
    ("files", "error"),
    [
        ({"ssl_ca_certs": "missing.pem"}, "ssl_ca_certs=.*missing.pem.*No such file"),
        ({"ssl_ca_certs": "client.key"}, "ssl_ca_certs=.*no certificate"),
        ({"ssl_certfile": "client.pem"}, r"ssl_keyfile=\(not set\)"),
        ({"ssl_keyfile": "client.key"}, "needs its certificate in ssl_certfile"),
        (FILES | {"ssl_keyfile": "server.key"}, "mismatch"),
        (FILES | {"ssl_keyfile": "encrypted.key"}, "decrypt it"),
    ],
)
def test_unusable_file_is_rejected_at_startup(
    directory: Path, scheme: str, files: dict[str, str], error: str
) -> None:
    store = with_files(f"{scheme}://127.0.0.1", directory, files)
    with pytest.raises(ConfigError, match=error):
        config.read(["--addr=127.0.0.1:8000", f"--store={store}"], {})
