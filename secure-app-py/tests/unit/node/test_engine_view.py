"""Tests of how the engine maintains the head view, against which new writes are planned.

The head view includes every appended record, even those that are not yet decided (committed).
"""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import Mock

from secure_store.core.access.token_changes import PutToken
from secure_store.core.keyspace.changes import CacheResponse, PutValue
from secure_store.core.keyspace.plan import SetOp, Write
from secure_store.node.engine import Engine
from secure_store.storage.database.database import Database
from secure_store.storage.view import StoreView
from secure_store.vendor.nodekit.peers.cluster_clock import ClusterClock
from store_support.database import make_database, make_records


def make_engine(state: Any, view: StoreView, database: Database) -> Engine:
    engine = Engine(
        state, Mock(on_decided=lambda *_: 0, clock=ClusterClock()), view, lambda: database
    )
    engine.writer = Mock()
    return engine


async def test_unencodable_write_does_not_affect_others(tmp_path: Path) -> None:
    database, _ = make_database(tmp_path)
    view = StoreView(database, None)
    engine = make_engine(Mock(last=database.last()), view, database)
    ops = (SetOp("bad", b"1", ttl_ms=1 << 70), SetOp("good", b"1"))
    engine.pending = Mock(get_write=lambda request: Write((ops[request],), lambda _: b""))
    engine._admit([0, 1])
    assert isinstance(engine.pending.respond_after.call_args.args[-1], OverflowError)
    assert view.head_state("bad") is None
    assert view.head_state("good") is not None
    database.close()


async def test_head_view_includes_records_decided_on_append(tmp_path: Path) -> None:
    """Planning sees records that are appended and decided in the same step.

    This happens when a restarted primary fetches the end of the log from its replica. The records
    must be visible even if older records for the same keys have not been applied yet.
    """
    database, keyring = make_database(tmp_path)
    before = database.last()
    view = StoreView(Database(tmp_path / "store.db", keyring), None)
    engine = make_engine(None, view, database)  # These methods do not use the state.
    engine._head_seq = before.seq
    older = make_records(PutValue("tail", 1, b"1", 1, 0), start=before)
    engine._track_undecided(older)
    engine._make_visible(older[-1].seq)
    cached = CacheResponse(b"s" * 32, b"r" * 32, 200, b"{}", 2, 2**53)
    token = PutToken("made", b"i" * 32, ("user",), "name", 1, 0, -1, "")
    tail = make_records(PutValue("tail", 2, b"2", 1, 0), cached, token, start=older[-1].position)
    engine._track_undecided(tail)
    engine._make_visible(tail[-1].seq)
    state = view.head_state("tail")
    assert state is not None
    assert state.newest.number == 2
    assert view.head_cached_response(b"s" * 32) is not None
    assert "made" in view.head_tokens
    await asyncio.sleep(0)
    database.close()
