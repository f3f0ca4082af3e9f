"""A deterministic test of the race for a token's last use."""

from unittest.mock import AsyncMock, Mock

import pytest

from secure_store.api import access
from secure_store.core.kv import MissingError
from secure_store.core.plan import OperationFailedError
from secure_store.vendor.nodekit.http.errors import ApiError


async def test_a_request_that_finds_the_last_use_taken_is_refused(monkeypatch):
    monkeypatch.setattr(access, "require_primary", lambda service: None)
    asked = Mock()
    asked.service.write = AsyncMock(side_effect=OperationFailedError(0, MissingError()))
    asked.service.limiter.record_failure.return_value = 0
    with pytest.raises(ApiError) as refused:
        await access.consume_token_use(asked)
    assert (refused.value.status, asked.principal) == (401, access.ANONYMOUS)
