"""A minimal `/stream` client that sorts the incoming items by kind."""

import asyncio
import time
from types import TracebackType
from typing import Any

import aiohttp
import msgspec

from testkit.cluster import Cluster
from testkit.cluster.waiting import TIMEOUT_SCALE

DEADLINE_S = 20.0 * TIMEOUT_SCALE


class StreamClient:
    """One stream connection, used as `async with StreamClient(cluster, 0) as stream`."""

    def __init__(self, cluster: Cluster, index: int, **headers: str) -> None:
        self._url = cluster.url(index, "/stream")
        self._headers = headers
        self._session = aiohttp.ClientSession()
        self.ws: aiohttp.ClientWebSocketResponse
        self.responses: dict[Any, dict[str, Any]] = {}
        self.anonymous_errors: list[dict[str, Any]] = []
        """Responses without a `cid`."""
        self.delivered: list[dict[str, Any]] = []
        self.receipts: list[tuple[str | None, int]] = []
        """The receipt and the message count of each delivery."""
        self.subscription_errors: list[dict[str, Any]] = []
        self._cid = 0

    async def __aenter__(self) -> StreamClient:
        self.ws = await self._session.ws_connect(
            self._url, headers=self._headers, max_msg_size=64 << 20
        )
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.ws.close()
        await self._session.close()

    async def send(self, *items: dict[str, Any]) -> None:
        """Send the items as one frame."""
        await self.ws.send_str(msgspec.json.encode(list(items)).decode())

    async def read_frame(self) -> bool:
        """Read one frame and sort its items. Return False if the connection has closed."""
        async with asyncio.timeout(DEADLINE_S):
            frame = await self.ws.receive()
        if frame.type is not aiohttp.WSMsgType.TEXT:
            return False
        for item in msgspec.json.decode(frame.data, type=list[dict[str, Any]]):
            if "messages" in item:
                self.delivered += item["messages"]
                self.receipts.append((item.get("receipt"), len(item["messages"])))
            elif "subscription" in item:
                self.subscription_errors.append(item)
            elif item["cid"] is None:
                self.anonymous_errors.append(item)
            else:
                self.responses[item["cid"]] = item
        return True

    async def request(self, op: str, **fields: Any) -> dict[str, Any]:
        """Send an item and return its response.

        Retry while the queue has no owner, which can happen briefly on a slow machine.
        """
        deadline = time.monotonic() + DEADLINE_S
        while True:
            self._cid += 1
            await self.send({"op": op, "cid": self._cid, **fields})
            response = await self.response(self._cid)
            ownerless = response["status"] == 503 and response["body"].get("definite")
            if not ownerless or time.monotonic() > deadline:
                return response

    async def response(self, cid: Any) -> dict[str, Any]:
        """Wait for the response to an item that has been sent."""
        while cid not in self.responses:
            assert await self.read_frame(), (
                f"closed ({self.ws.close_code}) before the response to {cid}"
            )
        return self.responses.pop(cid)

    async def messages(self, count: int) -> list[dict[str, Any]]:
        """Wait for `count` delivered messages and return them."""
        while len(self.delivered) < count:
            assert await self.read_frame(), f"closed with {len(self.delivered)} of {count} messages"
        taken, self.delivered = self.delivered[:count], self.delivered[count:]
        return taken
