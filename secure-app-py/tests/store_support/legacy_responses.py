"""A patch that makes the nodes of a simulation store responses as release 0.5.0 did."""

import pytest

from secure_store.core.keyspace.changes import CacheResponse
from secure_store.core.keyspace.plan import Idempotency


def store_legacy_responses(monkeypatch: pytest.MonkeyPatch, form: str) -> None:
    """Store each response under its "plain" or "grouped" scope hash, without number or action."""

    def to_change(idempotency: Idempotency, body: bytes, version: int) -> CacheResponse:
        name = getattr(idempotency.legacy_hashes(), form)
        expires_ms = idempotency.expires_ms
        return CacheResponse(name, idempotency.request_hash, 200, body, version, expires_ms)

    monkeypatch.setattr(Idempotency, "to_change", to_change)
