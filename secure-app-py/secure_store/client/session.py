"""The requests of one client: which node receives them, and what happens if that node fails.

nodekit's `NodeGroup` finds the primary, retries and forwards. This module adds the store's own
rules, chiefly when a read may fall back to the replica. Its coroutines use no event loop
themselves, so they serve both the asyncio client and the blocking client.

The rules are:

* An error is `definite` only if no attempt can have taken effect. A load balancer's error page
  counts as no response.
* The nodes recognize the retry of a write only if it has the same token. A write whose outcome is
  unknown therefore keeps its token, even if a login or the token function has supplied a new one.
* A node names its peer in the header `X-Peer-Url` of each authenticated response. Polling a status
  route instead would add audit entries and consume the uses of a limited token.
* Reads send `X-Read-From: primary`, because an open connection may lead to a former primary.
* Reads fall back to the replica after `PRIMARY_WAIT_S`, because an application that cannot read its
  secrets cannot start. A replica of 0.8.0 serves them even if it has missed writes, so the client
  does not fall back after a response that is marked as `degraded`.
* A primary that is named in a 421 is verified like any other node. If it is unreachable or
  untrusted, the client tries the configured URLs, and then has the replica forward the request.
"""

import logging
import math
import ssl
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection
from functools import partial
from pathlib import Path
from typing import Literal

from secure_store.client._login import ClientToken, FileLogin, is_failed_login
from secure_store.client._write_order import WriteOrder
from secure_store.client.errors import (
    Refused,
    Unavailable,
    WrongService,
)
from secure_store.client.models import NewToken
from secure_store.client.response import NodeResponse, is_throttled_token, raise_for_status
from secure_store.vendor.nodekit.client import errors
from secure_store.vendor.nodekit.client.credentials import Token
from secure_store.vendor.nodekit.client.failover import Limits, limits_for
from secure_store.vendor.nodekit.client.group import NodeGroup
from secure_store.vendor.nodekit.client.messages import (
    Lane,
    Request,
    Response,
    Safety,
    encode_headers,
)
from secure_store.vendor.nodekit.client.numbering import RequestNumbering
from secure_store.vendor.nodekit.client.review import Verdict, not_a_node
from secure_store.vendor.nodekit.client.review import WrongService as WrongServiceVerdict
from secure_store.vendor.nodekit.client.settings import Settings
from secure_store.vendor.nodekit.client.streams import Event
from secure_store.vendor.nodekit.client.transport.transport import Transport

log = logging.getLogger(__name__)

SERVICE = "secure_store"
# How long the primary must be unavailable before reads fall back to the replica. A handover or an
# automatic failover takes less than this, so neither causes a stale read.
PRIMARY_WAIT_S = 2.0
READ_RETRY_PAUSE_S = 0.1
WATCH_RETRY_PAUSE_S = 0.3
MAX_SINGLE_NODES = 16  # Limit on the cached connection pools for `ask`.

ReadFrom = Literal["prefer_primary", "primary", "any"]

_FROM_PRIMARY = encode_headers({"X-Read-From": "primary"})
_EXISTING_CLUSTER = encode_headers({"X-Existing-Cluster": "true"})
_NO_PRIMARY_ERRORS = ("Primary is not reached", "The primary has changed", "Not ready")
# A 401 from these paths causes no new login. For a login, it concerns the credentials. A renewal
# must apply to the token that the application has received, which it may have passed on.
_TOKEN_PATHS = ("/login", "/tokens/self/renew")

_KEY_PATHS = ("/get", "/history", "/delete", "/undelete", "/destroy", "/txn")


class ClientClosedError(errors.UnavailableError):
    """The client was closed while a request was in flight."""


class _Pair(NodeGroup):
    """The nodes of a store, among whose URLs the witness's may have been listed by mistake."""

    def review(self, response: Response) -> Verdict:
        if response.header("Server") == "secure-store-witness":
            return WrongServiceVerdict("this is a witness, not a secure-store node")
        if is_throttled_token(response) and not self.settings.token.is_dynamic:
            return None  # Waiting cannot make the token valid, and would delay the next login.
        verdict = super().review(response)
        if verdict is None and _is_foreign_not_found(response):
            return not_a_node(SERVICE, response)
        return verdict

    def keeps_token(self, request: Request) -> bool:
        """Return whether a request is a write, whose retry the nodes recognize by its token."""
        return request.safety is not Safety.READ


class _SingleNode(_Pair):
    """One node, whose redirects and temporary errors are returned to the caller."""

    def review(self, response: Response) -> Verdict:
        verdict = super().review(response)
        return verdict if isinstance(verdict, WrongServiceVerdict) else None


class Session:
    """The connections of one client, and what the client has learned about the pair.

    All requests raise subclasses of `SecureError`.
    """

    def __init__(
        self,
        urls: tuple[str, ...],
        tls_context: Callable[[str], ssl.SSLContext],
        transport: Transport,
        *,
        timeout_s: float,
        read_from: ReadFrom,
    ) -> None:
        self.urls = urls
        self.is_closed = False
        self._token = ClientToken()
        self._group = _Pair(Settings(SERVICE, urls, self._token, tls_context), transport)
        self._single_nodes: dict[str, NodeGroup] = {}
        self._limits = limits_for(timeout_s)
        self._read_from = read_from
        self._numbering = RequestNumbering()
        self._order = WriteOrder(self._token, self._cancel)
        self._reported_pair = ("", "")  # The node that last reported its peer, and that peer.
        # When the primary last reported that its replica is behind, or None if it has caught up.
        self._degraded_at_s: float | None = None
        self._is_falling_back = False  # Whether the latest read of keys was served by the replica.

    @property
    def primary(self) -> str:
        """The URL of the node that last served a request for the primary."""
        return self._group.nodes.preferred.url

    @property
    def primary_wait_s(self) -> float:
        """The time to wait for the primary before continuing without it."""
        return min(PRIMARY_WAIT_S, self._limits.timeout_s / 2)

    def set_token(self, token: Token | None) -> None:
        """Use this token for all further requests, or raise `InvalidArgument`."""
        self._token.set(token)
        self._token.login = None

    @property
    def login(self) -> FileLogin | None:
        """The login that the client repeats, if there is one."""
        return self._token.login

    def remember_login(
        self, file: Path, request_token: Callable[[str], Awaitable[NewToken]], token: NewToken
    ) -> None:
        """Use the token of a login, and repeat that login as needed until `set_token` is called."""

        async def sleep(duration_s: float) -> None:
            await self.sleep(duration_s)
            self._check_open()

        self._token.set(token.token)
        self._token.login = FileLogin(file, request_token, token, sleep, self._limits.timeout_s)

    @property
    def _headers(self) -> bytes:
        # Without this header, an empty node of 0.8.0 would report missing keys, and start a second
        # cluster.
        return _EXISTING_CLUSTER if len(self._group.nodes) > 1 else b""

    async def sleep(self, duration_s: float) -> None:
        """Pause in a way that works for both the asyncio client and the blocking client."""
        if not self.is_closed:
            try:
                await self._group.sleep(duration_s)
            except ClientClosedError:
                return  # The next request reports this.

    async def close(self) -> None:
        """Close the idle connections."""
        await self._group.close()

    # Writes and requests to one node

    async def write(
        self,
        method: str,
        path: str,
        body: bytes,
        idempotency_key: str | None,
        keys: Collection[str],
        *,
        is_numbered: bool = False,
    ) -> NodeResponse:
        """Send a write to the primary. Only with a key is it retried after an unknown outcome."""
        safety = Safety.ONCE if idempotency_key is None else Safety.IDEMPOTENT
        headers = self._headers + encode_headers({"Idempotency-Key": idempotency_key})
        request = Request(method, path, safety, body, headers)
        if path in _TOKEN_PATHS:
            request.lane = Lane.RENEWAL  # The queued calls need this token.
            return await self._write(request)
        application_key = "" if is_numbered else idempotency_key or ""
        send: Callable[..., Awaitable[NodeResponse]] = partial(self._write, request)
        if keys:
            send = partial(self._order.send, send, idempotency_key, keys)
        return await self._token.call(send, application_key)

    async def _cancel(self, idempotency_key: str) -> None:
        headers = self._headers + encode_headers({"Idempotency-Key": idempotency_key})
        await self._write(Request("POST", "/txn", Safety.IDEMPOTENT, b'{"ops":[]}', headers))

    async def _write(self, request: Request, has_earlier_copy: bool = False) -> NodeResponse:
        response = await self._send(self._group, request)
        response.definite &= not has_earlier_copy
        # Only a write that has added a record reports whether the replica has it.
        is_new_record = request.target == "/set" and not response.header("Idempotent-Replay")
        self._track_replication(response, may_clear=is_new_record)
        self._learn_peer(response)
        raise_for_status(response, is_read=False)
        return NodeResponse(response)

    async def write_numbered(
        self, method: str, path: str, body: bytes, keys: Collection[str]
    ) -> NodeResponse:
        """Send a write of `keys`, whose response the nodes may forget once this call has ended."""
        request, status = self._numbering.open(), None
        try:
            return await self.write(method, path, body, request.key, keys, is_numbered=True)
        except Refused as e:
            status = e.status
            raise
        finally:
            request.close(status)

    async def ask(
        self, url: str, method: str, target: str, body: bytes, timeout_s: float
    ) -> NodeResponse:
        """Send a request to one node, without retries or redirects."""
        group = self._single_nodes.get(url)
        if group is None:
            if len(self._single_nodes) >= MAX_SINGLE_NODES:
                self._single_nodes.clear()
            settings = Settings(SERVICE, (url,), self._token, self._group.settings.tls)
            group = self._single_nodes[url] = _SingleNode(settings, self._group.transport)
        safety = Safety.READ if method == "GET" else Safety.ONCE
        request = Request(method, target, safety, body, self._headers)

        async def send() -> NodeResponse:
            response = await self._send(group, request, Limits(timeout_s, retry_s=0))
            raise_for_status(response, is_read=safety is Safety.READ)
            return NodeResponse(response)

        return await (send() if target in _TOKEN_PATHS else self._token.call(send))

    async def _send(
        self, group: NodeGroup, request: Request, limits: Limits | None = None
    ) -> Response:
        self._check_open()
        try:
            return await group.send(request, limits or self._limits)
        except ClientClosedError as e:
            e.definite = request.safety is Safety.READ
            raise _convert_error(e) from None
        except errors.NodeError as e:
            raise _convert_error(e) from None

    def _learn_peer(self, response: Response) -> None:
        """Remember the other node of the pair, in case the responding node fails or is replaced."""
        pair = response.url, response.header("X-Peer-Url")
        if pair[1] and pair != self._reported_pair:
            self._reported_pair = pair
            self._group.nodes.update(pair, is_complete=True)

    def _check_open(self) -> None:
        if self.is_closed:
            raise Unavailable("the client is closed", definite=True)

    # Reads

    async def read(self, target: str, *, reads_keys: bool) -> NodeResponse:
        """Send a read. Only a read of keys may fall back to the replica."""
        if self._token.login is None:  # `call` would cost about 3% of the rate of reads.
            return await self._read(target, reads_keys=reads_keys)
        return await self._token.call(partial(self._read, target, reads_keys=reads_keys))

    async def _read(self, target: str, *, reads_keys: bool) -> NodeResponse:
        is_stale = False
        if self._read_from == "any":
            response = await self._send(self._group, self._any_node_request(target, self.primary))
        elif self._read_from == "primary" or not (reads_keys and self._limits.retry_s):
            response = await self._send(self._group, self._primary_request(target))
        else:
            response, is_stale = await self._read_with_fallback(target)
        self._learn_peer(response)
        raise_for_status(response, is_read=True)
        return NodeResponse(response, stale=is_stale)

    def _primary_request(self, target: str) -> Request:
        return Request("GET", target, Safety.READ, b"", self._headers + _FROM_PRIMARY)

    def _any_node_request(self, target: str, url: str) -> Request:
        return Request("GET", target, Safety.READ, b"", self._headers, prefer=url)

    async def _read_with_fallback(self, target: str) -> tuple[Response, bool]:
        """Read from the primary if it is reachable, and otherwise from the node that remains.

        Returns:
            The response, and whether it may be stale.
        """
        now = self._group.transport.now
        remaining_s = self._limits.timeout_s
        wait_s = self.primary_wait_s
        request = self._primary_request(target)
        while True:
            self._check_open()
            is_fallback = request.prefer is not None
            started_s, limit_s = now(), min(wait_s, remaining_s)
            # Once the outage is known, each read tries the primary only once.
            retry_s = 0 if is_fallback or self._is_falling_back else math.inf
            # Waiting behind this client's other calls does not show that the primary is down.
            limits = Limits(limit_s, retry_s, queue_s=remaining_s - limit_s)
            try:
                response = await self._group.send(request, limits)
                break
            except errors.UnavailableError as e:
                error = e
            except errors.NodeError as e:
                raise _convert_error(e) from None
            # The last try may have too little time to learn why the primary is unavailable. The
            # first one always qualifies, because `primary_wait_s` is shorter than the timeout.
            if not is_fallback and limit_s == wait_s:
                reported_error = error
            elapsed_s = now() - started_s
            if elapsed_s >= limit_s:
                wait_s *= 2  # The nodes may be slow rather than silent.
            # Time beyond the limit was the client's own delay, so it does not count.
            remaining_s -= min(elapsed_s, limit_s)
            survivor_url = _find_node_without_primary(error)
            if survivor_url is not None and not is_fallback and self._degraded_at_s is None:
                request = self._any_node_request(target, survivor_url)
            else:
                request = self._primary_request(target)
                remaining_s -= READ_RETRY_PAUSE_S
                if remaining_s > 0:
                    await self.sleep(READ_RETRY_PAUSE_S)
            if remaining_s <= 0:
                raise _convert_error(reported_error)
        if not is_fallback:
            self._track_replication(response, may_clear=True)
        elif not self._is_falling_back:
            log.warning("the primary is unavailable: reading from the replica %s", response.url)
        self._is_falling_back = is_fallback
        return response, is_fallback

    def _track_replication(self, response: Response, *, may_clear: bool) -> None:
        """Remember whether the replica may lack something that this client has seen.

        If the primary's response is not marked as degraded, the replica had every decided write at
        that time. Falling back to the replica then cannot return anything older.
        """
        if response.header("X-Replication") == "degraded":
            self._degraded_at_s = self._group.transport.now()
        elif may_clear and response.status == 200 and response.sent_s > (self._degraded_at_s or 0):
            self._degraded_at_s = None

    # Watches

    async def open_watch(
        self, target: str, last_id: str, *, is_brief: bool = False
    ) -> AsyncGenerator[Event]:
        """Open a stream from the primary, because a disconnected replica would miss changes.

        Nothing can change while the pair has no primary. As long as a node reports that state, this
        method keeps waiting beyond the timeout. With `is_brief`, it waits for `primary_wait_s`.
        """
        send = partial(self._open_watch, target, last_id, is_brief=is_brief)
        while True:
            try:
                return await self._token.call(send)
            except Unavailable as error:
                # Without its primary, the replica rejects an expired token but issues no new one.
                if is_brief or not is_failed_login(error):
                    raise
                await self.sleep(PRIMARY_WAIT_S)

    async def _open_watch(
        self, target: str, last_id: str, *, is_brief: bool
    ) -> AsyncGenerator[Event]:
        headers = self._headers + _FROM_PRIMARY + encode_headers({"Last-Event-ID": last_id or None})
        request = Request("GET", target, Safety.READ, b"", headers, is_stream=True)
        one_round = Limits(self._limits.timeout_s, retry_s=0)
        limits = Limits(self.primary_wait_s, self._limits.retry_s) if is_brief else one_round
        while True:
            self._check_open()
            try:
                response, events = await self._group.stream(request, limits)
            except errors.UnavailableError as e:
                if not is_brief and _find_node_without_primary(e) is not None:
                    limits = one_round
                    await self.sleep(WATCH_RETRY_PAUSE_S)
                elif limits is one_round:
                    limits = self._limits
                else:
                    raise _convert_error(e) from None
            except errors.NodeError as e:
                raise _convert_error(e) from None
            else:
                self._learn_peer(response)
                if events is not None:
                    return events
                raise_for_status(response, is_read=True)
                raise WrongService(f"{response.url} did not open an event stream", definite=True)


def _find_node_without_primary(error: errors.UnavailableError) -> str | None:
    """Return the URL of a running node that has reported that the pair has no usable primary."""
    response = error.last_response
    if response is None or response.fields().get("error") not in _NO_PRIMARY_ERRORS:
        return None
    return response.url


def _is_foreign_not_found(response: Response) -> bool:
    """Return whether a 404 for a key comes from another program, and so proves nothing."""
    return (
        response.status == 404
        and response.request is not None
        and response.request.target.partition("?")[0] in _KEY_PATHS
        and response.fields().get("error") != "Key not found"
    )


def _convert_error(error: errors.NodeError) -> Unavailable:
    # The general advice for a server without TLS does not apply, because every node uses TLS.
    message = str(error).replace(". Use an http:// URL", ", so it is not a secure-store node")
    return errors.to_unavailable(error, message)
