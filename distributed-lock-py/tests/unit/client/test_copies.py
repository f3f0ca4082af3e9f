"""Tests of forking, copying, pickling and constructing the client's public objects."""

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
@pytest.mark.parametrize("client_class", [LockClient, blocking.LockClient])
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_gets_new_client_id(client_class: Any) -> None:
    clients = [client_class([URL]), client_class([URL], client_id="ann")]
    parent_ids = [client.client_id for client in clients]

    def child(results: Any) -> None:
        results.put([client.client_id for client in clients])

    fork = multiprocessing.get_context("fork")
    results = fork.SimpleQueue()
    process = fork.Process(target=child, args=(results,))
    process.start()
    child_ids = results.get()
    process.join()
    assert len({*child_ids, *parent_ids}) == 4
    assert child_ids[1].startswith("ann.")


def test_pickled_or_copied_client_gets_new_id() -> None:
    client = LockClient([URL], client_id="ä" * 128)
    copies = [pickle.loads(pickle.dumps(client)), copy.copy(client)]  # noqa: S301 - trusted data
    assert len({client.client_id, *[clone.client_id for clone in copies]}) == 3
    assert all(len(clone.client_id.encode()) <= 256 for clone in copies)


@pytest.mark.parametrize("urls", [[], ["ftp://127.0.0.1:8000"], [""]])
def test_invalid_urls_are_rejected(urls: list[str]) -> None:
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
def test_errors_survive_pickling(error: Exception) -> None:
    restored = pickle.loads(pickle.dumps(error))  # noqa: S301 - trusted data
    assert (type(restored), str(restored), vars(restored)) == (type(error), str(error), vars(error))


def test_handle_can_be_constructed_directly() -> None:
    handle = LockHandle(("jobs",), token=7, ttl_ms=None)
    assert (handle.names, handle.fencing_token, handle.lost) == (("jobs",), 7, False)
