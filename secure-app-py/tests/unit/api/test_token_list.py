"""Tests of `GET /tokens` with many tokens."""

import asyncio
import json
from types import SimpleNamespace

from secure_store.api.credentials.tokens import TOKEN_BATCH_SIZE, list_tokens
from secure_store.core.access.token_changes import PutToken
from secure_store.vendor.nodekit.peers.cluster_clock import ClusterClock


async def test_listing_many_tokens_yields_to_event_loop() -> None:
    names = [str(n) for n in range(2 * TOKEN_BATCH_SIZE + 1)]
    tokens = {name: PutToken(name, b"", ("user",), "", 0, 0, -1, "", ()) for name in names}
    node = SimpleNamespace(
        view=SimpleNamespace(tokens=SimpleNamespace(by_accessor=tokens)),
        authorizer=SimpleNamespace(allows=lambda *_: True),
        authenticator=SimpleNamespace(has_token_ended=lambda _: False),
        clock=ClusterClock(),
    )
    context = SimpleNamespace(node=node, principal=None, query=dict, permissions=[])
    listing = asyncio.create_task(list_tokens(context))
    for _ in range(2):
        await asyncio.sleep(0)
        assert not listing.done()
    assert [row["accessor"] for row in json.loads((await listing).body)["tokens"]] == names
