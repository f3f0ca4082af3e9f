"""A client reports an invalid token in the same way before and after the node's rate limit."""

import asyncio
from pathlib import Path

import pytest

from secure_store import SecureClient, Trust, Unauthenticated
from secure_store.core.access.limiter import MAX_INVALID
from store_support.cluster import make_pair

pytestmark = [pytest.mark.cluster, pytest.mark.full]


async def test_every_call_with_an_invalid_token_is_unauthenticated(tmp_path: Path) -> None:
    async with (
        make_pair(tmp_path) as pair,
        SecureClient(pair.urls, "expired", tls=Trust(cert=tmp_path / "server.crt")) as store,
    ):
        calls = [store.get("a") for _ in range(3 * MAX_INVALID)]
        errors = await asyncio.gather(*calls, return_exceptions=True)
    assert {type(error) for error in errors} == {Unauthenticated}
    assert 429 in {error.status for error in errors}
