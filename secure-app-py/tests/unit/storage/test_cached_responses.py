"""Tests of cached responses in the view and in snapshots."""

import sys
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from secure_store.core.keyspace.changes import CacheResponse, StoredResponse
from secure_store.storage.database.state_tables import SnapshotRow
from secure_store.storage.legacy import response_expiry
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


def stored_response(expires_ms: int, number: int = 0, action: str = "") -> StoredResponse:
    return StoredResponse(b"r", 200, b"", 1, expires_ms, number, action)


@pytest.mark.parametrize(
    ("responses", "expected_ms"),
    [
        ([], 0),
        ([stored_response(50, action="set"), stored_response(60, number=1)], 0),
        ([stored_response(40), stored_response(50), stored_response(60, action="set")], 50),
        ([stored_response(ms, action="set") for ms in (30, 40, 50)], 0),
        ([stored_response(ms, action="set") for ms in (20, 30, 40, 50, 60)], 30),
    ],
    ids=["empty", "current", "legacy", "at_limit", "unchecked_rows"],
)
def test_view_finds_when_the_legacy_responses_have_expired(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    responses: list[StoredResponse],
    expected_ms: int,
) -> None:
    monkeypatch.setattr(response_expiry, "MAX_CHECKED_ROWS", 3)
    with closing(make_database(tmp_path)[0]) as database:
        with database.transaction():
            database.put_cached_responses({f"{i:064}": row for i, row in enumerate(responses)})
        assert StoreView(database, None).legacy_responses_until_ms == expected_ms


@pytest.mark.parametrize("damage", ["sealed = zeroblob(80)", "name = 'not hex'", "name = x'00'"])
def test_damaged_response_counts_as_a_legacy_response(tmp_path: Path, damage: str) -> None:
    with closing(make_database(tmp_path)[0]) as database:
        with database.transaction():
            database.put_cached_responses({SCOPE.hex(): stored_response(50, action="set")})
        database.db.execute(f"UPDATE remembered SET {damage}")  # noqa: S608 - constants
        assert StoreView(database, None).legacy_responses_until_ms == sys.maxsize


def test_legacy_response_that_expires_earlier_does_not_end_the_lookups(tmp_path: Path) -> None:
    with closing(make_database(tmp_path)[0]) as database:
        view = StoreView(database, None)
        for seq, expires_ms in enumerate((60, 50), 10):
            view.append((CacheResponse(bytes([seq]), b"r", 200, b"", 0, expires_ms),), seq)
        view.on_applied(11)
        assert view.legacy_responses_until_ms == 60
