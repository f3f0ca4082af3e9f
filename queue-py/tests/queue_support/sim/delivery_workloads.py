"""The clients of `server_workload.py` that each check one group of delivery guarantees.

They use `/stream` and HTTP directly and never retry, so they know the outcome of every attempt.
Each workload has its own queues. Call `prepare`, then `run` during the faults, and then `check`.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from itertools import count
from typing import Any, Final

import aiohttp

from message_queue.core.ids import parse_id, unpack_lsn, untag_lsn
from queue_support.sim.servers import ADMIN_TOKEN, Server, ServerCluster
from queue_support.sim.topic_checker import check_subscriber
from testkit.checkers import total_queue
from testkit.history import History, Operation

VISIBILITY_MS: Final = 700
SLACK_MS: Final = 50
RESPONSE_TIMEOUT_S: Final = 3.0
"""A node responds within two seconds unless it is dead or paused."""
SETTLE_S: Final = 8.0
"""The time after a restart within which all dead letters and copies have been moved."""
STREAM_ERRORS: Final = (aiohttp.ClientError, ConnectionError, TimeoutError)
NO_RESPONSE: Final[tuple[int, Any]] = (0, {})


class _Stream:
    """One connection to `/stream`. Its methods raise one of `STREAM_ERRORS` if it fails."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self.responses: dict[int, tuple[int, Any]] = {}
        """The status and the body of each response, by `cid`."""
        self.deliveries: list[dict[str, Any]] = []
        self._socket = socket
        self._cids = count(1)

    async def send(self, op: str, **fields: object) -> int:
        """Send an item, and return its `cid`."""
        cid = next(self._cids)
        await self._socket.send_json({"op": op, "cid": cid, **fields})
        return cid

    async def wait_for(self, cid: int) -> tuple[int, Any]:
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            while cid not in self.responses:
                frame = await self._socket.receive()
                if frame.type is not aiohttp.WSMsgType.TEXT:
                    raise ConnectionResetError
                for item in frame.json():
                    if "messages" in item:
                        self.deliveries.append(item)
                    elif "cid" in item:
                        self.responses[item["cid"]] = item["status"], item["body"]
        return self.responses[cid]

    async def request(self, op: str, **fields: object) -> tuple[int, Any]:
        return await self.wait_for(await self.send(op, **fields))


class DeliveryWorkload:
    """The base class. `members` is the caller's list of machines, which changes with the ring."""

    def __init__(
        self, cluster: ServerCluster, members: Sequence[Server], is_stopped: Callable[[], bool]
    ) -> None:
        self.cluster = cluster
        self.rng = cluster.rng
        self.coverage = cluster.coverage
        self.members = members
        self.is_stopped = is_stopped

    async def request(self, method: str, path: str, body: object = None) -> tuple[int, Any]:
        return await self.cluster.request(self.rng.choice(self.members), method, path, body)

    async def configure(self, queue: str, **settings: object) -> None:
        await self.cluster.call("PUT", f"/queues/{queue}", settings)

    async def read_bodies(self, queue: str) -> list[Any]:
        return [message["body"] for message in await self.cluster.consume_all(queue)]


class LeaseWorkload(DeliveryWorkload):
    """The check that a stream keeps its order, and that every redelivery has a cause."""

    QUEUE: Final = "leased"

    def __init__(
        self, cluster: ServerCluster, members: Sequence[Server], is_stopped: Callable[[], bool]
    ) -> None:
        super().__init__(cluster, members, is_stopped)
        self._history = History(clock=lambda: int(cluster.loop.time() * 1e6))
        self._numbers = count()

    async def prepare(self) -> None:
        await self.configure(self.QUEUE, max_deliveries=None, visibility_ms=VISIBILITY_MS)

    async def run(self) -> None:
        await asyncio.gather(self._produce(), self._consume(), self._consume())

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[_Stream]:
        url = f"http://{self.rng.choice(self.members).addr}/stream"
        headers = {"Authorization": f"Bearer {ADMIN_TOKEN}"}
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            socket = await self.cluster.session.ws_connect(url, headers=headers)
        async with socket:
            yield _Stream(socket)

    async def _produce(self) -> None:
        """Pipeline produces through one node at a time."""
        while not self.is_stopped():
            session: dict[int, Operation] = {}
            responses: Mapping[int, tuple[int, Any]] = {}
            try:
                async with self._connect() as stream:
                    responses = stream.responses
                    await self._send_session(stream, session)
                    for cid in session:
                        await stream.wait_for(cid)
            except STREAM_ERRORS:
                self.coverage.hit("broken_streams")
            for cid, operation in session.items():
                self._record_produce(operation, *responses.get(cid, NO_RESPONSE))
            self._check_order(list(session.values()))
            await asyncio.sleep(self.rng.uniform(0, 0.8))

    async def _send_session(self, stream: _Stream, session: dict[int, Operation]) -> None:
        for cid in range(1, self.rng.randint(6, 16)):
            bodies = [next(self._numbers) for _ in range(self.rng.choice((1, 1, 1, 2, 30)))]
            group = self.rng.choice((None, None, None, "g"))
            session[cid] = self._history.invoke("producer", "produce", self.QUEUE, bodies)
            messages = [{"body": body, "group_id": group} for body in bodies]
            await stream.send("produce", queue=self.QUEUE, messages=messages)
            await asyncio.sleep(self.rng.choice((0.0, 0.0, 0.002, 0.1)))

    def _record_produce(self, operation: Operation, status: int, body: Any) -> None:
        info = {"batch": True}
        match _outcome(status, body):
            case "ok":
                self._history.ok(operation, body["ids"], info)
            case "fail":
                self._history.fail(operation, info=info)
            case _:
                self._history.unknown(operation, info)

    def _check_order(self, session: Sequence[Operation]) -> None:
        """Check that the order holds despite rejections and changes of leader."""
        if not session or any(operation.status == "unknown" for operation in session):
            return
        stored = [_lsn(each) for op in session if op.status == "ok" for each in op.result]
        assert stored == sorted(stored), f"order lost: {stored}"
        self.coverage.hit("ordered_sessions")
        if len({epoch for epoch, _ in stored}) > 1:
            self.coverage.hit("sessions_across_leaders")

    async def _consume(self) -> None:
        while not self.is_stopped():
            try:
                async with self._connect() as stream:
                    for _ in range(10):
                        if not self.is_stopped():
                            await self._process(stream)
            except STREAM_ERRORS:
                self.coverage.hit("broken_streams")
                await asyncio.sleep(0.2)

    async def _process(self, stream: _Stream) -> None:
        """Lease messages. Then ack them in time, too late or only in part, or nack one."""
        rng = self.rng
        for delivery in await self._receive(stream):
            messages, receipt = delivery["messages"], delivery.get("receipt")
            if rng.random() < 0.2:
                receipt, messages = None, messages[: len(messages) // 2]
            if messages and rng.random() < 0.1:
                receipt, (*messages, rejected) = None, messages
                await self._nack(stream, rejected)
            if messages and rng.random() < 0.05:  # The work outlasts the lease.
                await asyncio.sleep(1.5 * VISIBILITY_MS / 1000)
            if messages:
                await self._ack(stream, messages, receipt)
        await asyncio.sleep(rng.uniform(0, 0.4))

    async def _receive(self, stream: _Stream) -> list[dict[str, Any]]:
        """Return the deliveries of one long poll, or of one short subscription."""
        rng, argument = self.rng, {"visibility_ms": VISIBILITY_MS}
        operation = self._history.invoke("consumer", "consume", self.QUEUE, argument)
        limit = rng.choice((1, 5, 20, 40))
        if rng.random() < 0.5:
            options = f"wait_ms={rng.choice((0, 300))}&whole_groups={rng.choice(('true', 'false'))}"
            status, body = await self.request(
                "GET", f"/consume?queue={self.QUEUE}&max={limit}&{options}"
            )
            deliveries = [body] if status == 200 else []
        else:
            subscription = await stream.send("subscribe", queue=self.QUEUE, credit=limit)
            await asyncio.sleep(0.05)
            await stream.request("unsubscribe", subscription=subscription)
            deliveries = [
                each for each in stream.deliveries if each["subscription"] == subscription
            ]
        self._history.ok(operation, [each for item in deliveries for each in item["messages"]])
        return deliveries

    async def _ack(
        self, stream: _Stream, messages: Sequence[dict[str, Any]], receipt: str | None
    ) -> None:
        """Ack messages individually, or with the `receipt` of their whole delivery."""
        ids = [message["id"] for message in messages]
        operation = self._history.invoke("consumer", "ack", self.QUEUE, ids)
        if receipt is None:
            receipts = [message["receipt"] for message in messages]
            status, body = await stream.request("ack", message_ids=ids, receipts=receipts)
            results = {each["message_id"]: each["status"] for each in body.get("results", ())}
            assert "not found" not in results.values(), f"an issued message is unknown: {results}"
            overtaken = [each for each, result in results.items() if result == "overtaken"]
        else:
            status, body = await stream.request("ack", delivery=receipt)
            overtaken = body.get("overtaken", [])
            self.coverage.hit("acked_as_a_run")
        if status in (200, 409):
            self.coverage.hit("overtaken", len(overtaken))
            operation.argument = [each for each in ids if each not in overtaken]
            self._history.ok(operation)
        elif _outcome(status, body) == "fail" and receipt is not None:
            self._history.fail(operation)
        else:
            self._history.unknown(operation)

    async def _nack(self, stream: _Stream, message: dict[str, Any]) -> None:
        operation = self._history.invoke("consumer", "nack", self.QUEUE, message["id"])
        status, _ = await stream.request(
            "nack", message_id=message["id"], receipt=message["receipt"], delay_ms=20
        )
        (self._history.ok if status == 200 else self._history.unknown)(operation)

    async def check(self) -> None:
        verdict = total_queue.check(
            self._history,
            leftovers=await self._drain(),
            causes=total_queue.CAUSES,
            slack_ms=SLACK_MS,
        )
        verdict.require()
        for cause in total_queue.CAUSES & verdict.counts.keys():
            self.coverage.hit(f"redelivered: {cause}", verdict.counts[cause])
        for operation in self._history:
            self.coverage.hit(f"{operation.process}_{operation.kind}_{operation.status}")

    async def _drain(self) -> list[str]:
        """Return the IDs of the remaining messages. Ack them, so that their group advances."""
        drained: list[str] = []
        path = f"/consume?queue={self.QUEUE}&max=1000&whole_groups=true&visibility_ms=60000"
        while page := await self.cluster.call("GET", path):
            ids = [message["id"] for message in page["messages"]]
            ack = {"message_ids": ids, "receipts": [each["receipt"] for each in page["messages"]]}
            response = await self.cluster.call("POST", "/ack", ack)
            assert {result["status"] for result in response["results"]} == {"acknowledged"}
            drained += ids
        return drained


class DeadLetterWorkload(DeliveryWorkload):
    """The check that dead-lettering and redrives neither lose nor duplicate a message."""

    QUEUE: Final = "poison"
    DEAD_QUEUE: Final = "poison.dead"

    def __init__(
        self, cluster: ServerCluster, members: Sequence[Server], is_stopped: Callable[[], bool]
    ) -> None:
        super().__init__(cluster, members, is_stopped)
        self._outcomes: dict[int, str] = {}
        """The outcome of each message's produce. The bodies are consecutive numbers."""

    async def prepare(self) -> None:
        await self.configure(self.QUEUE, max_deliveries=1)
        # The limit makes moves fail and be retried, even while no fault affects this queue.
        await self.configure(self.DEAD_QUEUE, max_length=15)

    async def run(self) -> None:
        """Produce messages that all become dead letters, and redrive them repeatedly."""
        while not self.is_stopped():
            first = len(self._outcomes)
            numbers = range(first, first + self.rng.choice((1, 1, 20)))
            body = {"queue": self.QUEUE, "messages": [{"body": number} for number in numbers]}
            outcome = _outcome(*await self.request("POST", "/produce", body))
            self._outcomes.update(dict.fromkeys(numbers, outcome))
            await self.request("GET", f"/consume?queue={self.QUEUE}&max=20&visibility_ms=0")
            if self.rng.random() < 0.3:
                status, result = await self.request("POST", f"/queues/{self.DEAD_QUEUE}/redrive")
                if status == 200:
                    self.coverage.hit("redriven", result["messages"])
            await asyncio.sleep(self.rng.uniform(0, 1))
        await self.configure(self.DEAD_QUEUE, max_length=None)

    async def check(self) -> None:
        """Check that each message is in exactly one of the two queues."""
        await self.configure(self.QUEUE, max_deliveries=None)
        dead_letters = await self.read_bodies(self.DEAD_QUEUE)
        copies = Counter(dead_letters + await self.read_bodies(self.QUEUE))
        for number, outcome in self._outcomes.items():
            copy_count = copies.pop(number, 0)
            allowed = {"ok": (1,), "fail": (0,), "unknown": (0, 1)}[outcome]
            assert copy_count in allowed, f"{number} was {outcome}, but has {copy_count} copies"
        assert not copies, f"never produced: {copies}"
        self.coverage.hit("dead_letters", len(dead_letters))


class TopicWorkload(DeliveryWorkload):
    """The check that every subscriber of a topic receives each message once, and in order."""

    TOPIC: Final = "news"
    FILTERS: Final = {"news.all": None, "news.full": None, "news.odd": {"odd": True}}
    """The filter of each subscriber. The queue `news.full` has no space until the check."""

    def __init__(
        self, cluster: ServerCluster, members: Sequence[Server], is_stopped: Callable[[], bool]
    ) -> None:
        super().__init__(cluster, members, is_stopped)
        self._outcomes: dict[int, str] = {}
        """The outcome of each message's publish. The bodies are consecutive numbers."""

    async def prepare(self) -> None:
        await self.configure("news.full", max_length=3)
        for queue, conditions in self.FILTERS.items():
            path = f"/topics/{self.TOPIC}/subscriptions/{queue}"
            await self.cluster.call("PUT", path, {"filter": conditions})

    async def run(self) -> None:
        while not self.is_stopped():
            first = len(self._outcomes)
            numbers = range(first, first + self.rng.choice((1, 1, 10)))
            messages = [{"body": n, "headers": {"odd": n % 2 == 1}} for n in numbers]
            body = {"topic": self.TOPIC, "messages": messages}
            outcome = _outcome(*await self.request("POST", "/publish", body))
            self._outcomes.update(dict.fromkeys(numbers, outcome))
            await asyncio.sleep(self.rng.uniform(0, 0.6))

    async def check(self) -> None:
        """Check each subscriber. The others must be complete while `news.full` is still full."""
        received = {queue: await self.read_bodies(queue) for queue in ("news.all", "news.odd")}
        await self.configure("news.full", max_length=None)
        await asyncio.sleep(1.5)
        received["news.full"] = await self.read_bodies("news.full")
        for queue, numbers in received.items():
            is_filtered = self.FILTERS[queue] is not None
            outcomes = {n: each for n, each in self._outcomes.items() if n % 2 or not is_filtered}
            check_subscriber(outcomes, numbers)
        # A publish with an unknown outcome reaches all subscribers or none.
        assert received["news.full"] == received["news.all"]
        assert received["news.odd"] == [n for n in received["news.all"] if n % 2]
        self.coverage.hit("published", len(received["news.all"]))


def _outcome(status: int, body: Any) -> str:
    """Return "ok", "fail" or "unknown" for the response to a write."""
    assert status in (0, 201, 429, 503, 507), (status, body)
    if status == 201:
        return "ok"
    return "fail" if status == 429 or body.get("definite") else "unknown"


def _lsn(message_id: str) -> tuple[int, int]:
    """Return the epoch and the sequence number of a message."""
    parsed = parse_id(message_id)
    assert parsed is not None
    return unpack_lsn(untag_lsn(parsed.lsn)[0])
