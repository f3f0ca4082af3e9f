"""Client and peer connections over TLS."""

import datetime
import ipaddress
import re
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from cache_support.processes import MAIN, until
from mesi_cache.core.placement import Placement
from testkit.cluster import Cluster, HttpClient, NodeView, NoReply, Reply

pytest.importorskip("cryptography")

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

pytestmark = [pytest.mark.cluster, pytest.mark.full]


async def json_of(reply: Any) -> Any:
    """Await a request, assert that it succeeded, and return the JSON body."""
    response = await reply
    assert isinstance(response, Reply), response
    assert response.status == 200, response
    return response.json


def tls_flags(directory: Path, name: str) -> list[str]:
    """Create a self-signed certificate, and return the flags that use and trust it."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    now = datetime.datetime.now(datetime.UTC)
    cert = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(hours=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .add_extension(
            x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]),
            critical=False,
        )
        .sign(key, hashes.SHA256())
    )
    cert_path, key_path = directory / f"{name}.crt", directory / f"{name}.key"
    cert_path.write_bytes(cert.public_bytes(serialization.Encoding.PEM))
    key_path.write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
    )
    return [f"--tls_cert={cert_path}", f"--tls_key={key_path}", f"--tls_ca={cert_path}"]


async def test_tls_cluster_works_and_rejects_untrusted_peer(tmp_path: Path) -> None:
    trusted, untrusted = tls_flags(tmp_path, "ours"), tls_flags(tmp_path, "theirs")

    def argv(view: NodeView) -> list[str]:
        members = ",".join(f"https://{view.real(other)}" for other in view.others())
        is_untrusted = view.index == 2
        return [
            sys.executable,
            str(MAIN),
            f"--addr={view.bind()}",
            f"--peers={members}",
            f"--id=node{view.index}",
            f"--data_dir={view.data_dir}",
            *(untrusted if is_untrusted else trusted),
        ]

    secret = {"CLUSTER_SECRET": "test secret"}
    async with (
        Cluster(
            argv, 3, root=tmp_path, scheme="https", env=secret, ready_path="/healthz"
        ) as cluster,
        cluster.client(0) as a,
        cluster.client(1) as b,
        cluster.client(2) as rejected,
    ):
        for index in (0, 1):
            await cluster.nodes[index].wait_url(cluster.url(index, "/readyz"), tls=cluster.tls)

        async def peers(client: HttpClient) -> list[str]:
            return list((await json_of(client.get("/status")))["peers_connected"])

        for client, other in ((a, 1), (b, 0)):

            async def connected(client: HttpClient = client, other: int = other) -> bool:
                return cluster.url(other) in await peers(client)

            await until(connected, "the trusted nodes are connected")
        # Use only keys that the trusted nodes store.
        home = Placement(cluster.urls).home
        names = (f"tls{number}" for number in range(3_000))
        keys = [name for name in names if home(name) != cluster.url(2)][:600]
        # Use a large batch, so that each peer frame spans many TLS records.
        items = [{"key": key, "value": key * 50} for key in keys]
        written = await json_of(a.post("/mwrite", {"items": items}))
        assert [result["version"] for result in written["results"]] == [1] * 600
        read = await json_of(b.post("/mread", {"keys": keys}))
        assert [result["value"] for result in read["results"]] == [key * 50 for key in keys]
        for number, key in enumerate(keys[:20]):
            await json_of((a, b)[number % 2].post("/write", {"key": key, "value": number}))
            assert (await json_of((b, a)[number % 2].get(f"/read?key={key}")))["value"] == number
        assert await peers(a) == [cluster.url(1)]
        assert await peers(b) == [cluster.url(0)]
        assert (await rejected.get("/readyz")).status == 503
        plain = HttpClient.from_url(cluster.url(0).replace("https", "http"))
        async with plain:
            assert isinstance(await plain.get("/healthz"), NoReply)


@pytest.mark.full
@pytest.mark.parametrize("secret", ["", "test secret"])
@pytest.mark.parametrize("has_tls", [True, False])
async def test_joining_node_reports_a_tls_error(tmp_path: Path, has_tls: bool, secret: str) -> None:
    ours, theirs = tls_flags(tmp_path, "ours"), tls_flags(tmp_path, "theirs")

    def argv(view: NodeView) -> list[str]:
        joiner_flags = [*ours, f"--join=https://{view.real(0)}"]
        return [
            sys.executable,
            str(MAIN),
            f"--addr={view.bind()}",
            f"--id=node{view.index}",
            f"--data_dir={view.data_dir}",
            *(joiner_flags if view.index else theirs if has_tls else ()),
        ]

    env = {"CLUSTER_SECRET": secret}
    with closing(Cluster(argv, 2, root=tmp_path, scheme="https", env=env)) as cluster:
        cluster.prepare()
        cluster.start(0)
        cluster.start(1)
        joiner = cluster.nodes[1]
        await until(lambda: re.search("cannot join through .*SSL", joiner.output()))
        assert await joiner.terminate() == 0
        assert "Traceback" not in joiner.output()
