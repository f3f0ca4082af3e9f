"""The contract check for the warning about a certificate that expires soon."""

from dataclasses import replace
from pathlib import Path

from testkit.certificates import dated_certificate
from testkit.cluster import Reply, until
from testkit.contract.service import Service


async def expiry_is_reported_until_renewal(
    service: Service, root: Path, prefix: str = "--tls_"
) -> None:
    """Check the log and `/readyz` of a ready node. `prefix` precedes the flags `cert` and `key`."""
    cert, key = root / "node.crt", root / "node.key"
    dated_certificate(13).install(cert, key)
    flags = f"{prefix}cert={cert}", f"{prefix}key={key}"
    single = replace(
        service, flags=lambda view: [*service.flags(view), *flags], scheme="https", size=1
    )
    async with single.cluster(root) as cluster, cluster.client(0) as client:

        async def is_warning_listed() -> bool:
            reply = await client.get("/readyz")
            assert isinstance(reply, Reply), reply
            assert reply.status == 200, reply
            return any("certificate" in text for text in reply.json.get("warnings", ()))

        node = cluster.nodes[0]
        await node.wait_log("This node's certificate expires at")
        assert await is_warning_listed()
        dated_certificate(15).install(cert, key)
        await until(lambda: node.output().count("This node's certificate expires at") == 2)
        assert "this warning has ended" in node.output()
        assert not await is_warning_listed()
