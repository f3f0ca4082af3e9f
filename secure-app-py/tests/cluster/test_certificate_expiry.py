"""The renewal of certificates that have expired, with the manual's steps and real processes."""

from pathlib import Path

import pytest

from store_support.initialized_pair import initialized_pair
from testkit.certificates import dated_certificate
from testkit.cluster import HttpClient, until
from testkit.cluster.http import unverified_tls_context

pytestmark = [pytest.mark.cluster, pytest.mark.full]

PINNED_IN = {
    "a": ("b/peer.crt", "witness/nodes.crt", "client/nodes.crt"),
    "b": ("a/peer.crt", "witness/nodes.crt", "client/nodes.crt"),
    "witness": ("a/witness.crt", "b/witness.crt"),
}


@pytest.mark.parametrize("keeps_key", [False, True])
async def test_expired_cluster_is_renewed(tmp_path: Path, keeps_key: bool) -> None:
    with initialized_pair(tmp_path) as pair:
        await pair.wait_failover_ready()
        root, processes = pair.root, pair.processes
        old = {name: dated_certificate(-1, name=name) for name in PINNED_IN}

        def pin(name: str, pem: bytes) -> None:
            for path in PINNED_IN[name]:
                with (root / path).open("ab") as file:
                    file.write(pem)

        async def certificate_warnings(name: str) -> list[str]:
            url = pair.urls[name]
            async with HttpClient.from_url(url, tls=unverified_tls_context()) as client:
                warnings = (await client.get("/readyz")).json.get("warnings", ())
            return sorted(text.partition(" at ")[0] for text in warnings if " expire" in text)

        for process in processes.values():
            assert await process.terminate() == 0
        for path in {path for paths in PINNED_IN.values() for path in paths}:
            (root / path).write_bytes(b"")
        for name, certificate in old.items():
            certificate.install(root / name / "node.crt", root / name / "node.key")
            pin(name, certificate.pem)
        for process in processes.values():
            process.start()
        for process in processes.values():
            await process.wait_log("listening on")
        await processes["witness"].wait_log("This node's certificate expired at")
        assert await certificate_warnings("b") == [
            "The trusted certificate in --peer_cert expired",
            "The trusted certificate in --witness_cert expired",
            "This node's certificate expired",
        ]

        new = {
            name: dated_certificate(300, name=name, key=old[name].key if keeps_key else None)
            for name in PINNED_IN
        }
        for name, certificate in new.items():
            pin(name, certificate.pem)
        for process in processes.values():
            await process.wait_log("reloaded the changed certificate files")
        for name, certificate in new.items():
            certificate.install(root / name / "node.crt", root / name / "node.key")

        async def have_warnings_ended() -> bool:
            return not any([await certificate_warnings(name) for name in PINNED_IN])

        await until(have_warnings_ended)
        await pair.wait_failover_ready()
        assert await processes["b"].terminate() == 0
        processes["b"].start()
        await pair.wait_failover_ready()
        assert "expired" not in processes["b"].output()
