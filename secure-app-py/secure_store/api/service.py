"""The node as the api knows it, which never imports it: the few things that a handler may ask
of it."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Protocol

import msgspec

from secure_store.api.events import EventHub, Subscriber
from secure_store.api.watch import WatchHub
from secure_store.core.changes import Change, PutToken
from secure_store.core.effects import PromotionResult
from secure_store.core.kv import KeyState
from secure_store.core.limiter import AuthFailureLimiter
from secure_store.core.plan import Write, WriteResult
from secure_store.core.policy import Rule, Verb
from secure_store.core.records import Position
from secure_store.core.tokens import Principal
from secure_store.metrics import Metrics


class Listing(msgspec.Struct, frozen=True):
    """GET /list: `next` is what to pass as `after` for more; null at the end."""

    keys: tuple[str, ...]
    next: str | None


class VersionInfo(msgspec.Struct, frozen=True):
    """One version in GET /history. Times are UTC milliseconds."""

    version: int
    created_ms: int
    expires_ms: int | None
    deleted_ms: int | None
    destroyed: bool
    readable: bool


class PromotionRefused(Exception):
    """Promoting this node now could split or lose data."""

    def __init__(self, promotion: PromotionResult) -> None:
        super().__init__(promotion.reason)
        self.promotion = promotion


class RotationRefused(Exception):
    """The keys cannot be changed now; the text says why."""


class Audit(Protocol):
    """The audit log, as the api uses it."""

    def unavailable(self) -> str | None: ...

    def refuse(self) -> None: ...

    def note_read(self, action: str, addr: str, request_id: str, who: str, key: str) -> None: ...

    def note(
        self,
        action: str,
        *,
        addr: str,
        outcome: str,
        request_id: str,
        status: int,
        who: str,
        key: str = "",
        detail: str = "",
        urgent: bool = False,
    ) -> asyncio.Future[None] | None: ...


class Service(Protocol):
    """The node, as its HTTP handlers know it. Raises core.plan's errors."""

    metrics: Metrics
    events: EventHub
    watches: WatchHub
    limiter: AuthFailureLimiter

    @property
    def node_id(self) -> str: ...

    @property
    def other_id(self) -> str: ...

    @property
    def audit(self) -> Audit: ...

    def audit_key(self, key: str) -> str: ...

    async def audit_entries(self, after_seq: int, limit: int) -> list[bytes]: ...

    async def search_audit(
        self, text: str, before: int, limit: int
    ) -> tuple[list[bytes], int | None]: ...

    async def ask_other(
        self, target: str, headers: Mapping[str, str]
    ) -> tuple[int, bytes] | None: ...

    def shown(self, subscriber: Subscriber) -> None: ...

    def other_shown(
        self, subscriber: Subscriber, headers: Mapping[str, str]
    ) -> AbstractContextManager[None]: ...

    def anchors_path(self) -> Path | None: ...

    def authenticate(self, token: str) -> Principal | None: ...

    def is_still_valid(self, principal: Principal) -> bool: ...

    def allows(self, principal: Principal, verb: Verb, key: str) -> bool: ...

    def tell_stranger(self, action: str) -> None:
        """Say in the log that somebody without a valid token was denied."""

    def tell_denied(self, principal: Principal, verb: Verb, key: str) -> None:
        """Say in the log which rule has denied it."""

    def is_primary_here(self) -> bool: ...

    def primary_url(self) -> str | None: ...

    def is_unsettled(self) -> bool: ...

    async def settled(self, key: str, *, prefix: bool = False) -> None: ...

    def read(self, key: str, version: int | None) -> tuple[int, bytes] | None: ...

    def list_keys(
        self, principal: Principal, prefix: str, after: str, limit: int, *, deleted: bool = False
    ) -> Listing: ...

    def cursor_key(self, after: str) -> str | None: ...

    def key_state(self, key: str) -> KeyState | None: ...

    def history(self, key: str) -> tuple[VersionInfo, ...] | None: ...

    def tokens(self) -> tuple[PutToken, ...]: ...

    def policies(self) -> dict[str, tuple[Rule, ...]]: ...

    def outranks(self, principal: Principal, roles: tuple[str, ...]) -> bool: ...

    def watch_position(self) -> bytes: ...

    def changes_after(self, last_id: str) -> list[tuple[tuple[Change, ...], Position]] | None: ...

    async def write(self, write: Write) -> WriteResult: ...

    async def founded(self) -> None: ...

    def new_token_hash(self, token: str) -> bytes: ...

    def scope_hash(self, principal: Principal, idempotency_key: str) -> bytes: ...

    async def promote(self, *, force: bool) -> PromotionResult: ...

    async def rotate(self, *, master: bool) -> int: ...

    def replication(self) -> dict[str, object]: ...

    def status(self) -> dict[str, object]: ...

    def is_degraded(self) -> bool: ...

    def metrics_json(self) -> dict[str, object]: ...

    def metrics_prometheus(self) -> bytes: ...

    def not_ready_reason(self) -> str | None: ...
