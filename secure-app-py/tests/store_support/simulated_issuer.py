"""A JWT issuer on the simulated network, and the requests that set up and use a mount."""

import asyncio
import json
from contextlib import closing
from itertools import pairwise

from store_support.jwt_issuer import ROLE, signer
from store_support.simulated_host import Host
from store_support.simulated_pair import ADMIN_TOKEN, Reply, SimulatedPair

TIMEOUT_S = 30.0  # Longer than any wait for an issuer.


class SimulatedIssuer:
    """A server that publishes a key set. A response reflects the state when its request arrived.

    Attributes:
        key_ids: The published keys, as arguments of `signer`.
        status: The status of the responses.
        delay_s: The pause before a response.
        drip_s: If positive, the body is sent byte by byte at this interval.
        fetches_s: The time of each request.
    """

    def __init__(self, pair: SimulatedPair) -> None:
        self.key_ids = ["first"]
        self.status = 200
        self.delay_s = self.drip_s = 0.0
        self.fetches_s: list[float] = []
        self._pair = pair

    @classmethod
    async def start(cls, pair: SimulatedPair, mount: str = "jwt") -> SimulatedIssuer:
        """Start an issuer with a mount. Return just after the first periodic fetch has ended."""
        issuer = cls(pair)
        issuer.server = await asyncio.start_server(issuer._respond, "127.0.0.1", 0)
        issuer.url = f"http://127.0.0.1:{issuer.server.sockets[0].getsockname()[1]}/jwks"
        await enable_mount(pair, mount, jwks_url=issuer.url)
        await pair.until(lambda: len(issuer.fetches_s) == 2, 2.1)
        await asyncio.sleep(0.05)
        del issuer.fetches_s[0]  # The fetch that has checked the configuration.
        return issuer

    async def until_fetched(self, limit_s: float = 0.1) -> None:
        """Wait until the next request has arrived."""
        count = len(self.fetches_s)
        await self._pair.until(lambda: len(self.fetches_s) > count, limit_s)

    def intervals_s(self) -> list[float]:
        """Return the times between the requests, without the network's jitter."""
        return [round(later - earlier, 1) for earlier, later in pairwise(self.fetches_s)]

    async def _respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            self.fetches_s.append(self._pair.loop.time())
            body = json.dumps({"keys": [signer(each).jwk for each in self.key_ids]}).encode()
            head = f"HTTP/1.1 {self.status} Status\r\nContent-Length: {len(body)}\r\n\r\n"
            await asyncio.sleep(self.delay_s)
            writer.write(head.encode())
            while self.drip_s and body and not reader.at_eof():
                writer.write(body[:1])
                body = body[1:]
                await asyncio.sleep(self.drip_s)
            writer.write(body)


async def configure(
    pair: SimulatedPair, mount: str = "jwt", token: str = ADMIN_TOKEN, **config: str
) -> Reply:
    """Write a mount's configuration. By default, it trusts the fixed key `first`."""
    body = config or {"jwt_validation_pubkeys": signer("first").pem}
    path = f"/v1/auth/{mount}/config"
    return await pair.request(pair.a, "POST", path, body, token=token, timeout_s=TIMEOUT_S)


async def enable_mount(pair: SimulatedPair, mount: str = "jwt", **config: str) -> None:
    """Enable and configure a mount with the JWT role `ci`."""
    replies = [
        await pair.request(pair.a, "POST", f"/v1/sys/auth/{mount}", {"type": "jwt"}),
        await configure(pair, mount, **config),
        await pair.request(pair.a, "POST", f"/v1/auth/{mount}/role/ci", ROLE),
    ]
    assert [reply.status for reply in replies] == [204] * 3, replies


async def log_in(
    pair: SimulatedPair, key_id: str = "first", *, mount: str = "jwt", node: Host | None = None
) -> Reply:
    """Log in as `ci` through the native API, by default at the node `a`."""
    body = {"mount": mount, "role": "ci", "jwt": signer(key_id).sign()}
    return await pair.request(node or pair.a, "POST", "/login", body, token="", timeout_s=TIMEOUT_S)
