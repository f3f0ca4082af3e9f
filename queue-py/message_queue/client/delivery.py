"""What a client is given: messages, by a subscription."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Mapping
from types import TracebackType
from typing import Any, Protocol, Self

import msgspec

from message_queue.client.connection import Reply
from message_queue.clock import monotonic_ms
from message_queue.vendor.nodekit.formats.json_codec import decode_exactly, encode

log = logging.getLogger(__name__)


class QueueError(Exception):
    """Base of all errors of this client."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Process pools pickle errors; by default that calls `__init__` with the message alone."""
        return type(self).__new__, (type(self), *self.args), vars(self)


class Refused(QueueError):
    """The cluster said no; `status` and `body` of the HTTP answer."""

    def __init__(self, status: int, body: Mapping[str, Any]) -> None:
        told = (body.get(name) for name in ("error", "field", "detail"))
        super().__init__(f"{status}: {', '.join(str(each) for each in told if each) or 'refused'}")
        self.status = status
        self.body = body


class Unavailable(QueueError):
    """No node could be reached in time: nothing was done."""


class OutcomeUnknown(QueueError):
    """No answer in time: it may have been done. A retry of a produce with the same `dedupe_id` is
    safe, and so is one of an ack."""


class LeaseLost(QueueError):
    """The message is not this client's any more: its lease ended, and it may have been, or will be,
    delivered again."""

    def __init__(self, message_id: str) -> None:
        super().__init__(f"the lease of {message_id} is lost")
        self.message_id = message_id


class Client(Protocol):
    """What is needed of it."""

    held: dict[str, Message]
    """By id: delivered, and neither settled for certain nor given back."""
    suspect: Message | None
    """It may kill its worker, and is being worked on."""

    async def ask(self, item: dict[str, Any], *, repeatable: bool) -> Reply:
        """The answer to an item. Raises OutcomeUnknown, Unavailable."""

    def tell(self) -> None:
        """There is credit to pass on."""

    def say(self, item: bytes) -> None:
        """Send an item that needs no answer."""

    def forget(self, subscription: Subscription) -> None:
        """It is closed."""

    def began(self, message: Message) -> None:
        """Somebody works on it."""

    def done(self, message: Message) -> None:
        """It is not held any more."""

    def leave(self, op: str, message: Message) -> None:
        """Settle it in the background, whatever becomes of this loop."""

    def interrupted(self, message: Message) -> None:
        """Work on it was cancelled."""

    async def rest(self, within_s: float) -> None:
        """Wait until nobody works on any message; that long at most."""


class DeliveryFields(msgspec.Struct, frozen=True):
    id: str
    queue: str
    attempt: int
    receipt: str
    enqueued_at: str
    body: msgspec.Raw
    headers: dict[str, Any]
    source_id: str | None = None
    source: str | None = None
    reason: str | None = None
    suspect: bool = False


delivered_decoder = msgspec.json.Decoder(DeliveryFields)


class Together:
    """Messages that came together, with a receipt for all of them. If all are acked in one turn of
    the loop, one item says so; else each is acked by itself."""

    def __init__(self, client: Client, receipt: str, count: int) -> None:
        self._client = client
        self._receipt = receipt
        self._count = count
        self._acked = 0
        self._whole: asyncio.Task[Reply] | None = None

    async def ack(self, message_id: str) -> Reply | None:
        """One of them is done. What became of it; None: it has to be acked by itself."""
        self._acked += 1
        await asyncio.sleep(0)  # for company
        if self._acked < self._count:
            self._count = -1  # some go alone: it is no whole any more
        if self._count < 0:
            return None
        if self._whole is None:
            item = {"op": "ack", "delivery": self._receipt}
            self._whole = asyncio.create_task(self._client.ask(item, repeatable=True))
            # Whoever waited for it may be gone when it fails.
            self._whole.add_done_callback(lambda task: task.cancelled() or task.exception())
        reply = await asyncio.shield(self._whole)
        if reply.status in (404, 409):
            # Of the others, all are acked.
            lost = reply.body.get("overtaken") or reply.body.get("unknown") or (message_id,)
            return reply if message_id in lost else Reply(200, {})
        return reply


class Message:
    """One delivery. `async with message:` acks at the end of the body, or nacks if it raises (and
    the error goes on); `ack`, `nack` and `extend` do the same by hand, once. Work that is cancelled
    (or ended by Ctrl-C or `sys.exit`) did not fail: its message goes back and counts no attempt."""

    def __init__(
        self,
        raw: DeliveryFields,
        subscription: Subscription,
        together: Together | None = None,
        leased_ms: int = 0,
    ) -> None:
        self.id = raw.id
        """Its name in the cluster."""
        self.visibility_ms = subscription.visibility_ms
        """How long its lease lasts when nobody extends it."""
        self.receipt = raw.receipt
        """Names this delivery."""
        self._raw = raw
        self._subscription = subscription
        self._together = together
        self.worker: object = None
        """The task that is inside of its `async with`, or the thread inside of its `with`."""
        self.leased_until_ms = leased_ms + self.visibility_ms
        """At least. Monotonic time, as `extend` moves it on."""
        self._fresh = raw.receipt.endswith(".1")
        """Nobody has had it before. (A receipt ends with the number of the delivery.)"""
        self.settled = False
        self.lost = False
        """The lease is gone: whatever is done now, somebody else may do again."""

    @property
    def queue(self) -> str:
        """Where it came from."""
        return self._raw.queue

    @property
    def body(self) -> Any:
        """The JSON value that was produced; with Decimals if a number is too large for a float."""
        try:
            return msgspec.json.decode(self._raw.body)
        except msgspec.ValidationError:
            return decode_exactly(self._raw.body)

    @property
    def text(self) -> str:
        """The body as it was produced: `json.loads(message.text, parse_float=Decimal)`."""
        return bytes(self._raw.body).decode()

    @property
    def headers(self) -> dict[str, Any]:
        """As produced."""
        return self._raw.headers

    @property
    def attempt(self) -> int:
        """1, and one more for each time that work on it had begun and failed."""
        return self._raw.attempt

    @property
    def suspect(self) -> bool:
        """Its last worker vanished, and one more failure makes it a dead letter: it is worked on
        alone."""
        return self._raw.suspect

    @property
    def enqueued_at(self) -> str:
        """ISO 8601."""
        return self._raw.enqueued_at

    @property
    def dead_letter(self) -> dict[str, str | None]:
        """Of a dead letter: `source_id`, `source` and `reason`."""
        raw = self._raw
        return {"source_id": raw.source_id, "source": raw.source, "reason": raw.reason}

    async def ack(self) -> None:
        """It is done, for ever. Raises LeaseLost, OutcomeUnknown."""
        await self._settle("ack")

    async def nack(self, delay_ms: int = 0) -> None:
        """Deliver it again, after `delay_ms`. Raises LeaseLost, OutcomeUnknown."""
        await self._settle("nack", delay_ms=delay_ms)

    async def extend(self, visibility_ms: int) -> None:
        """Let the lease end that much later than now (this happens by itself while it is held).
        Raises LeaseLost, OutcomeUnknown, Refused (12 hours in total)."""
        reply = await self._ask("extend", visibility_ms=visibility_ms)
        if reply.status in (404, 409):
            if not self.settled:
                self.lost = True
            raise LeaseLost(self.id)
        check(reply)

    async def give_back(self) -> None:
        """Nobody has begun: let others have it, as if it had not been delivered."""
        await self._settle("release")

    @property
    def certain(self) -> bool:
        """It can be begun without asking: nobody has had it before, and the lease lasts for so long
        that it will be extended."""
        return self._fresh and monotonic_ms() < self.leased_until_ms - self.visibility_ms // 3

    async def begin(self) -> None:
        """Make certain that this client still has it; `lost` says if not. If its worker vanishes
        from now on, that was an attempt."""
        began_ms = monotonic_ms()
        reply = await self._ask("extend", visibility_ms=self.visibility_ms, begun=True)
        if reply.status in (400, 404, 409):  # 400: it was held for 12 hours
            self.lost = True
        else:
            check(reply)
            self.leased_until_ms = began_ms + self.visibility_ms
            self._fresh = True

    def renew(self, raw: DeliveryFields, leased_ms: int, visibility_ms: int) -> None:
        """It was delivered to this client again, which has not let go of it: its lease had ended,
        and nobody else was given it."""
        self.receipt = raw.receipt
        self.visibility_ms = visibility_ms
        self.leased_until_ms = leased_ms + visibility_ms
        self._together = None
        self.lost = False

    def leave(self, op: str) -> None:
        """Settle it without waiting for an answer."""
        self._end()
        self._subscription.client.leave(op, self)

    async def _ask(self, op: str, **fields: Any) -> Reply:
        item = {"op": op, "message_id": self.id, "receipt": self.receipt, **fields}
        return await self._subscription.client.ask(item, repeatable=True)

    def _end(self) -> None:
        if self.settled:
            raise QueueError(f"{self.id} was settled before")
        self.settled = True
        self._subscription.settled()

    async def _settle(self, op: str, **fields: Any) -> None:
        self._end()
        client = self._subscription.client
        if op != "ack":
            client.held.pop(self.id, None)  # from now on, whatever comes is another delivery
        try:
            if op == "ack" and monotonic_ms() > self.leased_until_ms:
                # An ack of what others have done meanwhile succeeds, and settles nothing.
                await self.begin()
            while not self.lost:
                receipt, reply = self.receipt, None
                if self._together is not None and op == "ack":
                    reply = await self._together.ack(self.id)
                if reply is None:
                    item = {"op": op, "message_id": self.id, "receipt": receipt, **fields}
                    reply = await client.ask(item, repeatable=True)
                if reply.status < 400:
                    break
                if reply.status not in (404, 409):
                    raise Refused(reply.status, reply.body)
                # Unless it has come back to this client meanwhile (see `renew`).
                self.lost = receipt == self.receipt
        except asyncio.CancelledError:
            client.leave(op, self)  # it was done, or failed, all the same
            raise
        finally:
            client.done(self)
        if self.lost:
            raise LeaseLost(self.id)

    async def __aenter__(self) -> Self:
        self.worker = asyncio.current_task()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.worker = None
        if self.settled:
            return
        if error is None:
            await self.ack()
        elif not isinstance(error, Exception):
            self._subscription.client.interrupted(self)
        else:
            try:
                await self.nack()
            except QueueError as e:
                # The body's own error says more; the lease ends by itself.
                log.warning("could not give back %s: %s", self.id, e)


class Subscription:
    """Invariant: credit at the node + owed + unsettled messages here = prefetch."""

    def __init__(
        self, client: Client, cid: int, queue: str, prefetch: int, visibility_ms: int | None
    ) -> None:
        self.client = client
        self.cid = cid
        self._own_visibility_ms = visibility_ms
        self.visibility_ms = visibility_ms or 30_000
        """Of the latest delivery, which names the queue's unless this has its own."""
        self._queue = queue
        self._prefetch = prefetch
        self._buffer: deque[Message] = deque()
        """Delivered, and given to nobody yet."""
        self._unsettled = 0
        """The buffer included."""
        self._owed = 0
        self._arrived = asyncio.Event()
        self._closed = False
        self._refusal: Refused | None = None

    def subscribing(self) -> bytes:
        """The item that makes it (again), with the credit that is free."""
        self._owed = 0
        return encode(
            {
                "op": "subscribe",
                "cid": self.cid,
                "queue": self._queue,
                "prefetch": True,
                "credit": max(0, self._prefetch - self._unsettled),
                "visibility_ms": self._own_visibility_ms,
            }
        )

    def crediting(self) -> bytes | None:
        """What became free since last asked."""
        if not self._owed or self._closed:
            return None
        owed, self._owed = self._owed, 0
        return encode({"op": "credit", "subscription": self.cid, "credit": owed})

    def take(self, messages: list[msgspec.Raw], receipt: str | None, leased_ms: int) -> None:
        """A delivery. `leased_ms`: not before that moment."""
        together = None
        if receipt is not None and len(messages) > 1:
            together = Together(self.client, receipt, len(messages))
        held = self.client.held
        for raw in messages:
            delivered = delivered_decoder.decode(raw)
            mine = held.get(delivered.id)
            if mine is not None:
                mine.renew(delivered, leased_ms, self.visibility_ms)
                self._owed += 1
                self.client.tell()
                continue
            message = Message(delivered, self, together, leased_ms)
            held[message.id] = message
            self._buffer.append(message)
            self._unsettled += 1
        self._arrived.set()

    def refused(self, error: Refused) -> None:
        """There will be no deliveries."""
        self._refusal = error
        self._arrived.set()

    async def next(self) -> Message | None:
        """The next one, in order; None when the subscription is closed. Raises Refused."""
        while True:
            while not self._buffer:
                if self._refusal is not None:
                    raise self._refusal
                if self._closed:
                    return None
                self._arrived.clear()
                await self._arrived.wait()
            message = self._buffer[0]
            if message.lost:  # nobody has seen it: as if it never came
                self._buffer.popleft()
                self.client.done(message)
                self.settled()
            elif message.certain and self.client.suspect is None:
                self._buffer.popleft()
                self.client.began(message)
                return message
            else:
                await self._make_certain(message)

    async def _make_certain(self, message: Message) -> None:
        if message.suspect or self.client.suspect is not None:
            await self.client.rest(self.visibility_ms / 1000)
            self.client.suspect = None
        if not message.certain:
            try:
                await message.begin()
            except (OutcomeUnknown, Unavailable, Refused) as e:  # after a while: not in a circle
                log.warning("could not begin %s: %s", message.id, e)

    def settled(self) -> None:
        """Another may come in the place of one that was here."""
        self._unsettled -= 1
        self._owed += 1
        self.client.tell()

    def close(self) -> None:
        """Unsubscribe, and give back what nobody has begun to work on."""
        if self._closed:
            return
        self._closed = True
        self._arrived.set()
        if self._refusal is None:
            self.client.say(encode({"op": "unsubscribe", "subscription": self.cid}))
        self.client.forget(self)
        while self._buffer:
            self._buffer.popleft().leave("release")


def check(reply: Reply) -> dict[str, Any]:
    """The body of a success. Raises Refused."""
    if reply.status >= 400:
        raise Refused(reply.status, reply.body)
    return reply.body
