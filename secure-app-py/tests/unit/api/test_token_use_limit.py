"""A deterministic test of the race for a token's last use."""

from unittest.mock import AsyncMock, Mock

import pytest

from secure_store.api.pipeline import access
from secure_store.core.keyspace.kv import MissingError
from secure_store.core.keyspace.plan import OperationFailedError
from secure_store.vendor.nodekit.http.errors import ApiError


async def test_request_that_loses_race_for_last_use_gets_401(monkeypatch):
    monkeypatch.setattr(access, "require_primary", lambda node: None)
    context = Mock()
    context.node.writes.write = AsyncMock(side_effect=OperationFailedError(0, MissingError()))
    context.node.limiter.record_failure.return_value = 0
    with pytest.raises(ApiError) as rejected:
        await access.consume_token_use(context)
    assert (rejected.value.status, context.principal) == (401, access.ANONYMOUS)
