"""Tests of `--advertise_addr`, for nodes behind NAT or published ports."""

import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from message_queue.config import parse
from message_queue.vendor.nodekit.config.settings import ConfigError
from queue_support.nodes import MAIN
from testkit.cluster import HttpClient, LinkProxy, NodeProcess, Reply, Reservation, until

pytestmark = pytest.mark.full


@pytest.mark.cluster
async def test_cluster_uses_advertised_addresses(tmp_path: Path) -> None:
    with ExitStack() as stack:
        reservations = [Reservation(), Reservation()]
        advertised_addresses = [
            stack.enter_context(closing(LinkProxy(reservation.address))).address
            for reservation in reservations
        ]
        nodes = []
        for name, reservation, advertised in zip(
            "ab", reservations, advertised_addresses, strict=True
        ):
            stack.callback(reservation.release)
            argv = [
                sys.executable,
                str(MAIN),
                f"--id={name}",
                f"--addr={reservation.address}",
                f"--advertise_addr={advertised}",
                f"--peers={','.join(advertised_addresses)}",
            ]
            node = NodeProcess(name, argv, log=tmp_path / f"{name}.log", cwd=tmp_path, fork=True)
            nodes.append(stack.enter_context(node))
        for node, reservation in zip(nodes, reservations, strict=True):
            await node.wait_url(f"http://{reservation.address}/readyz")

        async def redirects_to_advertised_owner() -> bool:
            """Return whether the queue's owner accepts a produce and the other node names it."""
            responses = {}
            for address in advertised_addresses:
                async with HttpClient("127.0.0.1", int(address.partition(":")[2])) as client:
                    ring = await client.get("/ring")
                    reply = await client.request(
                        "POST",
                        "/produce?forward=false",
                        body=b'{"queue": "q", "body": 1}',
                        headers={"Origin": f"http://{address}"},
                    )
                assert isinstance(ring, Reply)
                assert isinstance(reply, Reply)
                assert [member["addr"] for member in ring.json["nodes"]] == advertised_addresses
                assert reply.status != 403  # The advertised address is a valid origin.
                responses[reply.status] = address, reply.json
            return responses.keys() == {201, 421} and responses[201][0] in str(responses[421][1])

        await until(redirects_to_advertised_owner, "421 names the owner's advertised address")


def test_wildcard_listener_finds_position_by_advertised_address() -> None:
    """A node's position is the index of its advertised address in `--peers`."""
    flags = ["--id=b", "--addr=0.0.0.0:8000", "--peers=a:8000,b:8000", "--insecure"]
    assert parse([*flags, "--advertise_addr=b:8000"], {}).position == 1
    with pytest.raises(ConfigError, match="--advertise_addr"):
        parse(flags, {})
    with pytest.raises(ConfigError, match="--advertise_addr: other nodes cannot connect"):
        parse([*flags, "--advertise_addr=0.0.0.0:8000"], {})
