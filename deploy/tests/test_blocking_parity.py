"""Blocking clients have what the asynchronous ones have: whoever adds there is reminded here."""

from __future__ import annotations

import inspect
from importlib import import_module

import pytest

NOT_FOR_PROGRAMS = {
    "QueueClient": {
        "ask",
        "began",
        "done",
        "forget",
        "interrupted",
        "leave",
        "rest",
        "say",
        "tell",
    },
    "CacheNode": {"change", "changed", "cleanup_ctx", "held", "read"},
    "CacheClient": {"rows"},
    "SecureClient": {"context"},
}


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("lock_manager.client", "LockClient"),
        ("lock_manager.client", "Held"),
        ("message_queue.client", "QueueClient"),
        ("mesi_cache", "CacheNode"),
        ("mesi_cache", "CacheClient"),
        ("secure_store.client", "SecureClient"),
    ],
)
def test_each_method_waits_under_the_same_name_and_takes_the_same(module: str, name: str) -> None:
    asynchronous = getattr(import_module(module), name)
    blocking = getattr(import_module(f"{module.partition('.')[0]}.blocking"), name)
    for method, function in inspect.getmembers(asynchronous, inspect.isfunction):
        if not method.startswith("_") and method not in NOT_FOR_PROGRAMS.get(name, ()):
            same = getattr(blocking, method)
            if method not in ("close", "memoize"):  # these say themselves what they take
                assert inspect.signature(same) == inspect.signature(function), method


@pytest.mark.parametrize("module", ["lock_manager.client", "message_queue.client", "mesi_cache"])
def test_errors_are_the_very_same(module: str) -> None:
    asynchronous = import_module(module)
    blocking = import_module(f"{module.partition('.')[0]}.blocking")
    for name in asynchronous.__all__:
        error = getattr(asynchronous, name)
        if isinstance(error, type) and issubclass(error, Exception):
            assert getattr(blocking, name) is error
