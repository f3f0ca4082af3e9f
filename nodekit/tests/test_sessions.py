"""Tests of the numbering of requests, and of the table of sessions."""

import copy
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest

from nodekit.client.numbering import RequestNumbering
from nodekit.sessions import SessionTable, parse_key

SESSION = "session:" + "a" * 24
FORK_SCRIPT = """
import os
from nodekit.client.numbering import RequestNumbering
numbering = RequestNumbering()
inherited = numbering.open()
numbering.open().close()
if os.fork():
    os.wait()
print(numbering.open().key)
inherited.close()
print(numbering.open().key)
"""


def send(numbering: RequestNumbering, status: int = 200) -> tuple[str, int]:
    request = numbering.open()
    numbered = parse_key(request.key)
    request.close(status)
    assert numbered is not None
    return numbered


@pytest.mark.parametrize(
    "suffix", ["", ":0", ":01", ":-1", ":1\n", "a:1", ":\u0663", ":" + "9" * 19]
)
def test_only_exact_form_is_numbered(suffix: str) -> None:
    assert parse_key(SESSION + suffix) is None


def test_open_request_keeps_its_session_to_itself() -> None:
    numbering = RequestNumbering()
    waiting = numbering.open()
    session_id, _ = send(numbering)
    assert send(numbering) == (session_id, 2)
    assert not waiting.key.startswith(session_id)
    waiting.close()
    waiting.close()
    assert numbering.open().key != numbering.open().key


def test_threads_never_share_a_number() -> None:
    with ThreadPoolExecutor(4) as pool:
        requests = set(pool.map(send, [RequestNumbering()] * 2_000))
    assert len(requests) == 2_000
    assert len(dict(requests)) <= 4


def test_session_is_neither_copied_nor_continued_after_a_reused_number() -> None:
    numbering = RequestNumbering()
    session_id, _ = send(numbering)
    assert send(copy.deepcopy(numbering))[0] != session_id
    assert send(numbering, 422)[0] == session_id
    assert send(numbering)[0] != session_id


@pytest.mark.cluster
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_forked_child_uses_its_own_sessions() -> None:
    command = [sys.executable, "-c", FORK_SCRIPT]
    keys = subprocess.check_output(command, cwd=Path(__file__).parents[2], text=True).split()
    assert len({key.rpartition(":")[0] for key in keys}) == 4


def test_loaded_table_evicts_the_same_sessions() -> None:
    rng, original, sizes = Random(1), SessionTable(20), set()
    now_ms = 0
    for number in range(1, 2_000):
        session_id = str(rng.randrange(30))
        original.advance(session_id, number, now_ms)
        original.record(session_id, b"r", now_ms, is_waiting=rng.random() < 0.1)
        loaded = SessionTable(20)
        loaded.load(original.rows())
        now_ms += rng.choice((0, 0, 1, 1, 2, 15))
        live_rows = {row for row in original.rows() if row.expires_ms > now_ms}
        for table in (original, loaded):
            table.evict_expired(now_ms, 2)
        assert loaded.rows() == original.rows()
        assert live_rows <= set(original.rows())
        sizes.add(len(original))
    assert max(sizes) < 30
