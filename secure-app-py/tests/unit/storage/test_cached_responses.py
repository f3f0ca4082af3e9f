"""Tests of cached responses in the view and in snapshots."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from secure_store.core.keyspace.changes import CacheResponse
from secure_store.storage.database.state_tables import SnapshotRow
from secure_store.storage.view import StoreView
from store_support.database import make_database

SCOPE = b"s" * 32


def test_applying_a_response_keeps_its_successor_in_the_view(tmp_path: Path) -> None:
    with closing(make_database(tmp_path)[0]) as database:
        view = StoreView(database, None)
        for number in (1, 2):
            view.append((CacheResponse(SCOPE, b"r", 200, b"", 0, 50, number),), 10 + number)
        view.on_applied(11)
        assert view.head_cached_response(SCOPE).number == 2


@pytest.mark.parametrize("key", ["k", 'a,"value":1', "a,", "a\\", "value"])
@pytest.mark.parametrize("number_field", [(), (7,)], ids=["released", "session"])
def test_snapshot_row_loses_only_its_value(
    tmp_path: Path, key: str, number_field: tuple[int, ...]
) -> None:
    fields = {"status": "ok", "key": key}
    body = msgspec.json.encode(fields | {"value": {"a": 1, "value": 2}})
    payload = msgspec.msgpack.encode((b"r", 200, body, 3, 50, *number_field))
    with closing(make_database(tmp_path)[0]) as database:
        with database.transaction():
            database.install_rows([SnapshotRow("remembered", SCOPE.hex(), 50, payload)])
        response = database.cached_response(SCOPE)
        assert response == type(response)(
            b"r", 200, msgspec.json.encode(fields), 3, 50, *number_field
        )
