"""Tests of forking, copying, pickling and constructing the client's public objects."""

from __future__ import annotations

import copy
import multiprocessing
import pickle
from typing import Any

import pytest

from lock_manager import blocking
from lock_manager.client import (
    DeadlockDetected,
    LockClient,
    LockHandle,
    LockHeld,
    Refused,
    Unavailable,
)

URL = "http://127.0.0.1:1"


@pytest.mark.skipif(
    "fork" not in multiprocessing.get_all_start_methods(), reason="fork is not available"
)
@pytest.mark.parametrize("kind", [LockClient, blocking.LockClient])
def test_a_forked_process_is_a_client_of_its_own(kind: Any) -> None:
    clients = [kind([URL]), kind([URL], client_id="ann")]
    parents = [client.client_id for client in clients]

    def child(answers: Any) -> None:
        answers.put([client.client_id for client in clients])

    fork = multiprocessing.get_context("fork")
    answers = fork.SimpleQueue()
    process = fork.Process(target=child, args=(answers,))
    process.start()
    ids = answers.get()
    process.join()
    assert len({*ids, *parents}) == 4
    assert ids[1].startswith("ann.")


def test_a_pickle_is_a_client_of_its_own() -> None:
    client = LockClient([URL], client_id="ä" * 128)
    copies = [pickle.loads(pickle.dumps(client)), copy.copy(client)]  # noqa: S301 - trusted data
    assert len({client.client_id, *[each.client_id for each in copies]}) == 3
    assert all(len(each.client_id.encode()) <= 256 for each in copies)


@pytest.mark.parametrize("urls", [[], ["127.0.0.1:8000"], [""]])
def test_what_is_no_url_is_refused_at_once(urls: list[str]) -> None:
    with pytest.raises(ValueError, match="URL"):
        LockClient(urls)


@pytest.mark.parametrize(
    "error",
    [
        Unavailable("no node responded", definite=False),
        Refused(400, {"error": "Invalid field", "field": "ttl_ms"}),
        DeadlockDetected(["a", "b"]),
        LockHeld([{"client_id": "a"}]),
    ],
)
def test_an_error_comes_back_whole_from_a_process_pool(error: Exception) -> None:
    back = pickle.loads(pickle.dumps(error))  # noqa: S301 - trusted data
    assert (type(back), str(back), vars(back)) == (type(error), str(error), vars(error))


def test_a_programs_own_tests_can_make_a_hold() -> None:
    held = LockHandle(("jobs",), token=7, ttl_ms=None)
    assert (held.names, held.fencing_token, held.lost) == (("jobs",), 7, False)
