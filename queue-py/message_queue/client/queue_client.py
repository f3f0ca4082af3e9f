"""The asyncio client."""

from __future__ import annotations

import asyncio
import logging
import secrets
import ssl
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import suppress
from types import TracebackType
from typing import Any, Self

from message_queue.client.connection import Incoming, Link, NotDone, Reply, forks
from message_queue.client.delivery import (
    Message,
    OutcomeUnknown,
    QueueError,
    Refused,
    Subscription,
    Unavailable,
    check,
    delivered_decoder,
)
from message_queue.client.leases import Leases
from message_queue.vendor.nodekit.formats.json_codec import to_json

log = logging.getLogger("message_queue.client")

CLOSE_WITHIN_S = 5.0
"""How long `close` waits for work that has begun."""
INTERRUPTED = 10_000
"""Ids that are remembered."""


class MessageId(str):
    """What `produce` returns."""

    __slots__ = ("duplicate",)

    duplicate: bool | None
    """Its `dedupe_id` had been used before, and nothing was stored now. None: nobody can tell, for
    the connection broke, and the message was sent twice."""


class QueueClient:
    """Connects by itself; `close` (or the end of `async with`) gives back what was fetched ahead.

    In: `urls` of some nodes (`http(s)://host:port`, or `host:port`); `timeout_s`: how long a call
    goes on trying; `tls`: for https with a private CA; `token`: what nodes that ask for one are
    shown (it needs the right to write).

        async with QueueClient("127.0.0.1:8000,127.0.0.1:8001") as q:
            message_id = await q.produce("jobs", {"n": 1}, headers={"trace": "abc"})
    """

    def __init__(
        self,
        urls: str | Sequence[str],
        *,
        timeout_s: float = 30.0,
        tls: ssl.SSLContext | None = None,
        token: str | None = None,
    ) -> None:
        named = urls.split(",") if isinstance(urls, str) else urls
        bases = [_base(url) for url in named if url.strip()]
        if not bases:
            raise ValueError("urls names no node")
        if token is not None and not (token.isascii() and token.isprintable() and token.strip()):
            raise ValueError("the token is empty, or holds characters that no token has")
        self.timeout_s = timeout_s
        self._bases = bases
        self._tls = tls
        self._token = token
        self._subscriptions: dict[int, Subscription] = {}
        self.held: dict[str, Message] = {}
        self.suspect: Message | None = None
        self._working: set[Message] = set()
        """Somebody works on these."""
        self._rested = asyncio.Event()
        """Set whenever that has become none, for those who wait."""
        self._interrupted: set[str] = set()
        """Work on these was cancelled, and this client lived on."""
        self._link: Link | None = None
        self._leases: Leases | None = None
        self._closing: asyncio.Task[None] | None = None
        self._forks = 0
        self._loop: asyncio.AbstractEventLoop | None = None
        self._life = ""
        """Of this opening: copies of one client, in forked processes, share no `dedupe_id`."""
        self._produced = 0

    async def __aenter__(self) -> Self:
        if self._link is not None and not self._link.closed:
            raise QueueError("this client is open already")
        self._forks = forks()
        self._loop = asyncio.get_running_loop()
        self._life = secrets.token_hex(8)
        self._rested = asyncio.Event()
        self._leases = self._closing = self.suspect = None
        self.held.clear()
        self._working.clear()
        self._link = Link(
            self._bases,
            tls=self._tls,
            token=self._token,
            items_at_connect=self._subscribing,
            items_at_flush=self._credits,
            on_delivery=self._delivered,
            on_answer=self._answered,
            on_shut_out=self._shut_out,
        )
        self._link.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if kind is not GeneratorExit:  # else nothing can be waited for: its loop is gone
            await self.close()

    async def close(self) -> None:
        """Give back what nobody has begun to work on, wait for what somebody has (`CLOSE_WITHIN_S`
        at most; then it goes back, too), and disconnect. Called where a message is worked on, it
        waits for nothing, and the client closes when that is done."""
        if self._link is None or self._forks != forks():
            return
        me = asyncio.current_task()  # raises where there is no loop any more
        if self._loop is not None and self._loop.is_closed():
            self._link.closed = True  # the leases' thread has given back what was held
            return
        if self._closing is None:
            self._closing = asyncio.create_task(self._close(self._link))
        if not any(message.worker is me for message in self.held.values()):
            await asyncio.shield(self._closing)

    async def _close(self, link: Link) -> None:
        try:
            for subscription in list(self._subscriptions.values()):
                subscription.close()
            if link.connected and self._leases is not None:
                # What is answered to this comes after all that was delivered before.
                with suppress(NotDone):
                    item = {"op": "unsubscribe", "subscription": 0}
                    await link.ask(item, repeatable=False, within_s=CLOSE_WITHIN_S)
            await self.rest(CLOSE_WITHIN_S)
            for message in self.held.values():
                log.warning("%s goes back: it is still worked on", message.id)
                message.lost = True
        finally:
            if self._leases is not None:
                await self._leases.stop()
            await link.close()

    @property
    def connections(self) -> int:
        """Made so far, for the curious: more than one means that a node went away."""
        return self._link.connections if self._link is not None else 0

    @property
    def frames(self) -> int:
        """Sent so far, for the curious: calls that run side by side share them."""
        return self._link.frames if self._link is not None else 0

    # ── producing ───────────────────────────────────────────────────────────────────────────────

    async def produce(
        self,
        queue: str,
        body: Any,
        *,
        headers: Mapping[str, Any] | None = None,
        delay_ms: int = 0,
        priority: int = 0,
        ttl_ms: int | None = None,
        dedupe_id: str | None = None,
        group_id: str | None = None,
        once: bool = True,
    ) -> MessageId:
        """Store a message on a majority of its replicas; returns its id, which knows whether it is
        a `duplicate`.

        `body` is anything that JSON can say (a Decimal is a number); what it cannot say raises
        TypeError or ValueError. `once`: a retry after a broken connection stores
        nothing twice (by a `dedupe_id` of this client's, unless one is given), which costs the
        cluster a small record; without it such a produce raises OutcomeUnknown instead of being
        retried. Raises OutcomeUnknown, Refused (400, 413; 429, 503, 507 that did not pass in time).
        """
        fields = _fields(headers, delay_ms, priority, ttl_ms, group_id)
        if dedupe_id is None and once:
            dedupe_id = self._next_dedupe_id()
        if dedupe_id is not None:
            fields["dedupe_id"] = dedupe_id
        item = _checked({"op": "produce", "queue": queue, "body": body, **fields})
        reply = await self.ask(item, repeatable=dedupe_id is not None)
        answer = check(reply)
        message_id = MessageId(answer["id"])
        message_id.duplicate = answer.get("duplicate", False) and (None if reply.again else True)
        return message_id

    async def produce_many(
        self,
        queue: str,
        bodies: Iterable[Any],
        *,
        headers: Mapping[str, Any] | None = None,
        delay_ms: int = 0,
        priority: int = 0,
        ttl_ms: int | None = None,
        group_id: str | None = None,
        once: bool = True,
    ) -> list[str]:
        """Store up to 1000 messages, all or none; returns their ids. Like `produce` otherwise.

        ids = await q.produce_many("jobs", [{"n": n} for n in range(100)])
        """
        fields = _fields(headers, delay_ms, priority, ttl_ms, group_id)
        messages = []
        for body in bodies:
            message = _checked({"body": body, **fields})
            if once:
                message["dedupe_id"] = self._next_dedupe_id()
            messages.append(message)
        item = {"op": "produce", **_checked({"queue": queue}), "messages": messages}
        reply = await self.ask(item, repeatable=once)
        return [str(message_id) for message_id in check(reply)["ids"]]

    def _next_dedupe_id(self) -> str:
        self._produced += 1
        return f"{self._life}-{self._produced:x}"

    # ── consuming ───────────────────────────────────────────────────────────────────────────────

    async def consume(
        self, queue: str, *, prefetch: int = 10, visibility_ms: int | None = None
    ) -> AsyncGenerator[Message, None]:
        """Messages as they come, for ever; at most `prefetch` (1 to 1000) are held unsettled.

        Work on several at once by handing them to tasks; each must be settled (`async with
        message`, `ack` or `nack`) for the next to come. `visibility_ms` is how long a message stays
        hidden from others when this client dies (None: the queue's setting); while it lives,
        leases are extended. Leaving the loop gives back what was fetched ahead.
        """
        if not 1 <= prefetch <= 1000:
            raise ValueError("prefetch must be 1 to 1000")
        if visibility_ms is not None and visibility_ms < 100:
            raise ValueError("visibility_ms must be at least 100")
        _checked({"queue": queue, "visibility_ms": visibility_ms})
        link = self._open()
        if self._closing is not None:
            raise QueueError("this client is closed")
        if self._leases is None:
            leases = Leases(
                self.held, lambda: Link(self._bases, tls=self._tls, token=self._token), link.hang_up
            )
            leases.start()
            self._leases = leases
        subscription = Subscription(self, link.next_cid(), queue, prefetch, visibility_ms)
        self._leases.expect(subscription.visibility_ms)
        self._subscriptions[subscription.cid] = subscription
        try:
            link.say(subscription.subscribing())
            while (message := await subscription.next()) is not None:
                yield message
        finally:
            subscription.close()

    # ── inside ──────────────────────────────────────────────────────────────────────────────────

    def _open(self) -> Link:
        """The connection. Raises QueueError where there is none, and never will be."""
        if self._link is None:
            raise QueueError("this client is not open: use it in `async with QueueClient(…) as q:`")
        if self._link.closed:
            raise QueueError("this client is closed")
        if self._forks != forks():
            raise QueueError("this client was opened by the parent process: open one here")
        if self._loop is not asyncio.get_running_loop():
            raise QueueError("this client was opened in another event loop: open one here")
        return self._link

    async def ask(self, item: dict[str, Any], *, repeatable: bool) -> Reply:
        """The answer to an item of the stream. Raises Unavailable, OutcomeUnknown."""
        link = self._open()
        try:
            return await link.ask(item, repeatable=repeatable, within_s=self.timeout_s)
        except NotDone as e:
            when = "before the client was closed" if link.closed else f"within {self.timeout_s} s"
            if not e.sent:
                raise Unavailable(e.why or f"no node reached {when}") from None
            what = f"no certain answer to {item['op']} {when}"
            last = f", the last was {e.last.status} {e.last.body.get('error')}" if e.last else ""
            raise OutcomeUnknown(what + last) from None

    def say(self, item: bytes) -> None:
        """Send an item that needs no answer, if there is a connection."""
        if self._link is not None:
            self._link.say(item)

    def tell(self) -> None:
        """There is credit to pass on."""
        if self._link is not None:
            self._link.flush_soon()

    def forget(self, subscription: Subscription) -> None:
        """It is closed."""
        self._subscriptions.pop(subscription.cid, None)

    def began(self, message: Message) -> None:
        """Somebody works on it."""
        self._working.add(message)
        if message.suspect:
            self.suspect = message

    def done(self, message: Message) -> None:
        """It is not held any more."""
        if self.held.get(message.id) is message:
            del self.held[message.id]
        self._working.discard(message)
        if not self._working:
            self._rested.set()

    def leave(self, op: str, message: Message) -> None:
        """Settle it in the background, whatever becomes of this loop."""
        if self._leases is not None and self._forks == forks():
            self._leases.settle(op, message.id, message.receipt)
        self.done(message)

    def interrupted(self, message: Message) -> None:
        """Work on it was cancelled. If that ends this client, it is no fault of the message's; if
        it happens here again, the message itself seems to be what takes too long."""
        again = message.id in self._interrupted
        if len(self._interrupted) == INTERRUPTED:
            self._interrupted.clear()
        self._interrupted.add(message.id)
        message.leave("nack" if again else "release")

    async def rest(self, within_s: float) -> None:
        """Wait until nobody works on any message; that long at most."""
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while self._working:
                    self._rested.clear()
                    await self._rested.wait()

    def _subscribing(self) -> list[bytes]:
        return [s.subscribing() for s in self._subscriptions.values()]

    def _credits(self) -> list[bytes]:
        return [item for s in self._subscriptions.values() if (item := s.crediting()) is not None]

    def _delivered(self, cid: int, delivery: Incoming) -> None:
        if self._leases is None:
            return  # nothing was subscribed
        messages = delivery.messages or []
        subscription = self._subscriptions.get(cid)
        if subscription is not None:
            if delivery.visibility_ms and delivery.visibility_ms != subscription.visibility_ms:
                subscription.visibility_ms = delivery.visibility_ms
                self._leases.expect(delivery.visibility_ms)
            subscription.take(messages, delivery.receipt, self._leases.awake_ms)
            return
        for raw in messages:  # it was closed meanwhile
            unseen = delivered_decoder.decode(raw)
            self._leases.settle("release", unseen.id, unseen.receipt)

    def _answered(self, cid: int, reply: Reply) -> None:
        subscription = self._subscriptions.get(cid)
        if subscription is not None and reply.status >= 400:
            subscription.refused(Refused(reply.status, reply.body))

    def _shut_out(self, reply: Reply) -> None:
        for subscription in self._subscriptions.values():
            subscription.refused(Refused(reply.status, reply.body))


def _fields(
    headers: Mapping[str, Any] | None,
    delay_ms: int,
    priority: int,
    ttl_ms: int | None,
    group_id: str | None,
) -> dict[str, Any]:
    if headers is not None and isinstance(headers, Mapping):
        headers = dict(headers)
    given = {"headers": headers, "ttl_ms": ttl_ms, "group_id": group_id}
    fields = {name: value for name, value in given.items() if value is not None}
    for name, value in (("delay_ms", delay_ms), ("priority", priority)):
        if value or type(value) is not int:  # False and 0.0 are none, and nodes say so
            fields[name] = value
    return fields


def _checked(fields: dict[str, Any]) -> dict[str, Any]:
    """`fields`, if JSON can say all that is in them. Raises TypeError or ValueError, by name."""
    for name, value in fields.items():
        if not (value is None or type(value) is int or (type(value) is str and value.isascii())):
            to_json(value, name)
    return fields


def _base(url: str) -> str:
    url = url.strip().rstrip("/")
    return url if "://" in url else f"http://{url}"
