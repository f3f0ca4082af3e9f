"""Mistakes in a request for locks are reported without contacting the cluster."""

import pytest

import lock_manager
from lock_manager import blocking


@pytest.mark.parametrize("client_class", [lock_manager.LockClient, blocking.LockClient])
@pytest.mark.parametrize(
    ("method", "target", "options", "cause"),
    [
        ("lock", b"bytes", {}, "lock_name"),
        ("lock", "", {}, "lock_name"),
        ("lock", "\ud800", {}, "lock_name"),
        ("lock", "ä" * 129, {}, "258"),
        ("lock", object(), {}, "lock_name"),
        ("lock", "a", {"lock_type": "read"}, "'shared'"),
        ("lock", "a", {"ttl": 0}, "ttl"),
        ("lock", "a", {"ttl": 1, "ttl_ms": 1000}, "not both"),
        ("lock", "a", {"wait_ms": "5"}, "wait_ms"),
        ("lock", "a", {"wait": -1}, "negative"),
        ("lock", "a", {"value": 7}, "value"),
        ("locks", "abc", {}, "list"),
        ("locks", {"lock_name": "a"}, {}, "list"),
        ("locks", [], {}, "at least one"),
        ("locks", ["a", {"lock_name": "a"}], {}, "twice"),
        ("locks", [b"a"], {}, "lock_name"),
    ],
)
def test_invalid_argument_is_named(client_class, method, target, options, cause):
    with pytest.raises(lock_manager.InvalidArgument, match=cause):
        getattr(client_class("127.0.0.1:1"), method)(target, **options)
