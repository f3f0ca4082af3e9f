"""Limits on the queues and topics that a token may use.

A token with `names` has its permission only for the queues and topics whose names match one of its
patterns. queue-py/docs/reference.md states the result for each kind of request.

The HTTP server has already checked a token's permission when a handler runs. This module adds the
check of the token's name patterns, which needs the name from the request.

A message ID names no queue, so an ack carries the patterns to the leader. So does a redrive,
because each dead letter names its own source.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import wraps
from typing import Any, Final, cast

from aiohttp import web
from msgspec import Struct

from message_queue.core.operations import QueuePatterns
from message_queue.vendor.nodekit.http.auth import FORBIDDEN, Permission, Token, Tokens
from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.http.events import EventHub, Subscriber
from message_queue.vendor.nodekit.http.routes import Route


class Scope(Struct, frozen=True):
    """The limits of one caller. `token` is None if it may send and receive under every name."""

    token: Token | None = None

    @classmethod
    def of(cls, token: Token) -> Scope:
        """Return the scope of a token."""
        is_one_way = token.right in ("send", "receive")
        return cls(token) if is_one_way or token.names is not None else UNLIMITED

    @property
    def patterns(self) -> QueuePatterns:
        """The patterns for operations that name a message instead of its queue."""
        return None if self.token is None else self.token.names

    @property
    def may_peek(self) -> bool:
        """Whether the caller may see the contents of messages."""
        return self.token is None or self.token.right != "send"

    def covers(self, name: str) -> bool:
        """Return whether the caller may use the queue or topic `name`."""
        return self.token is None or self.token.covers(name)

    def require(self, name: str) -> str:
        """Return `name`, or raise `ApiError` (403) if the caller may not use it."""
        if self.token is not None and not self.token.covers(name):
            raise ApiError(403, FORBIDDEN, detail=f"The token has no access to {name}")
        return name

    def check(self, permission: Permission) -> None:
        """Raise `ApiError` (403) if a caller that has opened a stream lacks a permission."""
        if self.token is not None and not self.token.allows(permission):
            raise ApiError(403, FORBIDDEN, detail=f"The token may not {permission} messages")


UNLIMITED: Final = Scope()


class Access:
    """The lookup of each request's scope. Without `tokens`, every scope is unlimited."""

    def __init__(self, tokens: Tokens | None = None) -> None:
        self._tokens = tokens

    def scope(self, headers: Mapping[str, str]) -> Scope:
        """Return the scope of the request with these headers, or raise `ApiError` (401)."""
        if self._tokens is None:
            return UNLIMITED
        return Scope.of(self._tokens.check(headers.get("Authorization"), "read"))

    def check_consumer(self, headers: Mapping[str, str], queue: str) -> None:
        """Raise `ApiError` (401 or 403) unless a request's token may consume from `queue`."""
        if self._tokens is not None:
            Scope.of(self._tokens.check(headers.get("Authorization"), "receive")).require(queue)

    def check_reader(self, headers: Mapping[str, str]) -> None:
        """Raise `ApiError` (403) if a request's token may not see the contents of messages."""
        if not self.scope(headers).may_peek:
            raise ApiError(403, FORBIDDEN, detail="A token that may only send cannot read messages")

    def is_current(self, authorization: str | None, scope: Scope) -> bool:
        """Return whether the token of an open stream still has the same rights after a reload."""
        if self._tokens is None:
            return True
        try:
            return Scope.of(self._tokens.check(authorization, "send or receive")) == scope
        except ApiError:
            return False

    def cluster_wide(self, route: Route) -> Route:
        """Return `route`, changed to reject the tokens that are limited to some names."""
        handler = cast("Any", route.handler)

        @wraps(handler)
        def check_and_handle(request: Any) -> Any:
            if self.scope(request.headers).patterns is not None:
                detail = "This route covers all queues, so it needs a token without names"
                raise ApiError(403, FORBIDDEN, detail=detail)
            return handler(request)

        return replace(route, handler=check_and_handle)


class ScopedEventHub(EventHub):
    """An event hub that sends no `lecture` events to limited tokens, because they name queues."""

    def __init__(self, access: Access) -> None:
        super().__init__()
        self._access = access

    async def serve(
        self,
        request: web.BaseRequest,
        subscriber: Subscriber,
        on_open: Callable[[Subscriber], bytes | None],
    ) -> web.StreamResponse:
        """Serve a stream with the events that the caller may see."""
        if self._access.scope(request.headers) is not UNLIMITED:
            subscriber = _LimitedSubscriber(subscriber.kinds)
        return await super().serve(request, subscriber, on_open)


class _LimitedSubscriber(Subscriber):
    def wants(self, kind: str, explicit_only: bool = False) -> bool:
        return kind != "lecture" and super().wants(kind, explicit_only)
