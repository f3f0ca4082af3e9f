"""Tests of key versions and write planning: preconditions, atomicity and idempotent replay."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from secure_store.core import kv
from secure_store.core.changes import (
    CacheResponse,
    KeySettings,
    PutToken,
    decode_changes,
    encode_changes,
)
from secure_store.core.kv import KeyState, MissingError, Version, VersionConflictError
from secure_store.core.plan import (
    AddOp,
    CheckOp,
    DeleteOp,
    DestroyOp,
    Idempotency,
    IdempotencyKeyReusedError,
    OperationFailedError,
    RevokeOp,
    SetOp,
    SettingsOp,
    UndeleteOp,
    UseTokenOp,
    Write,
    plan,
)
from secure_store.core.tokens import TokenSet


class InMemoryStore:
    """A dictionary-backed implementation of the planner's `HeadView`."""

    def __init__(self) -> None:
        self.states: dict[str, KeyState | None] = {}
        self.responses: dict[bytes, SimpleNamespace] = {}
        self.head_tokens = TokenSet()

    def head_state(self, key: str) -> KeyState | None:
        return self.states.get(key)

    def head_cached_response(self, scope: bytes):
        return self.responses.get(scope)

    def write(self, *ops, now_ms: int = 1000, idempotency: Idempotency | None = None):
        """Plan the operations as one write, apply its changes, and return the plan."""
        planned = plan(Write(ops, lambda v: repr(v).encode(), idempotency), self, now_ms)
        for change in decode_changes(encode_changes(planned.changes)):
            if isinstance(change, CacheResponse):
                self.responses[change.scope_hash] = SimpleNamespace(
                    request_hash=change.request_hash,
                    body=change.body,
                    version=change.version,
                    expires_ms=change.expires_ms,
                )
            elif hasattr(change, "key"):
                self.states[change.key] = kv.apply(self.states.get(change.key), change)
            else:
                self.head_tokens.apply(change)
        return planned

    def current(self, key: str, now_ms: int = 1000) -> int:
        """Return the key's current version number, or 0 if it has no readable value."""
        state = self.states.get(key)
        return state.current(now_ms) if state is not None else 0


def test_versions_increase_and_last_twenty_are_kept() -> None:
    view = InMemoryStore()
    for i in range(1, 31):
        assert view.write(SetOp("k", b"1")).version == i
    numbers = [v.number for v in view.states["k"].versions]
    assert numbers == list(range(11, 31))


def test_expected_version_must_be_current_version() -> None:
    view = InMemoryStore()
    view.write(SetOp("k", b"1", expected=0))
    with pytest.raises(OperationFailedError) as failed:
        view.write(SetOp("k", b"2", expected=0))
    assert isinstance(failed.value.cause, VersionConflictError)
    assert failed.value.cause.current == 1
    view.write(SetOp("k", b"2", expected=1))
    view.write(DeleteOp("k"))
    view.write(SetOp("k", b"3", expected=0))
    assert view.current("k") == 3, "version numbers are never reused"


def test_deleted_version_can_be_restored_but_destroyed_cannot() -> None:
    view = InMemoryStore()
    view.write(SetOp("k", b"1"))
    view.write(DeleteOp("k"))
    assert view.current("k") == 0
    with pytest.raises(OperationFailedError):
        view.write(DeleteOp("k"))
    view.write(UndeleteOp("k", None))
    assert view.current("k") == 1
    view.write(DestroyOp("k", 1))
    assert view.current("k") == 0
    with pytest.raises(OperationFailedError):
        view.write(UndeleteOp("k", 1))
    view.write(DestroyOp("k", None))
    assert view.states["k"] is None


def test_value_expires_at_ttl() -> None:
    view = InMemoryStore()
    view.write(SetOp("k", b"1", ttl_ms=500), now_ms=1000)
    assert view.current("k", 1499) == 1
    assert view.current("k", 1500) == 0
    assert view.write(SetOp("k", b"2", expected=0), now_ms=1500).version == 2


def test_transaction_sees_own_changes_and_fails_atomically() -> None:
    view = InMemoryStore()
    planned = view.write(SetOp("a", b"1"), SetOp("a", b"2", expected=1), CheckOp("a", 2))
    assert planned.body == b"[1, 2, 2]"
    with pytest.raises(OperationFailedError) as failed:
        view.write(SetOp("b", b"1"), CheckOp("a", 9))
    assert failed.value.index == 1
    assert "b" not in view.states


def test_retry_is_replayed_and_reused_key_is_rejected() -> None:
    view = InMemoryStore()
    idempotency = Idempotency(b"scope", b"request", 5000)
    first = view.write(SetOp("k", b"1"), idempotency=idempotency)
    second = view.write(SetOp("k", b"1"), idempotency=idempotency)
    assert second.replayed
    assert second.body == first.body
    assert second.changes == ()
    with pytest.raises(IdempotencyKeyReusedError):
        view.write(SetOp("k", b"2"), idempotency=Idempotency(b"scope", b"other", 5000))
    assert not view.write(SetOp("k", b"1"), now_ms=5000, idempotency=idempotency).replayed, (
        "the cached response has expired"
    )


def make_token(accessor: str, parent: str = "", uses: int = -1, expires_ms: int = 0) -> PutToken:
    """Build a token with the public ID `accessor`.

    The defaults mean no parent, unlimited uses and no expiry.
    """
    hashed = accessor.encode() * 4
    return PutToken(accessor, hashed, ("user",), "", 0, expires_ms, uses, parent)


def test_revocation_cascades_to_descendants() -> None:
    view = InMemoryStore()
    for new_token in (make_token("a"), make_token("b", "a"), make_token("c", "b"), make_token("d")):
        view.write(AddOp(new_token))
    view.write(RevokeOp("a"))
    assert list(view.head_tokens.by_accessor) == ["d"]
    for accessor in ("a", "b", "c"):
        assert view.head_tokens.find(accessor.encode() * 4, 0) is None
    with pytest.raises(OperationFailedError):
        view.write(RevokeOp("a"))


def test_exhausted_or_expired_token_is_invalid() -> None:
    view = InMemoryStore()
    view.write(AddOp(make_token("a", uses=2)))
    view.write(AddOp(make_token("e", expires_ms=100)))
    view.write(UseTokenOp("a"))
    view.write(UseTokenOp("a"))
    with pytest.raises(OperationFailedError):
        view.write(UseTokenOp("a"))
    assert view.head_tokens.find(b"aaaa", 0) is None
    assert view.head_tokens.find(b"eeee", 99) is not None
    assert view.head_tokens.find(b"eeee", 100) is None


def test_child_token_needs_live_parent_and_inherits_expiry() -> None:
    view = InMemoryStore()
    view.write(AddOp(make_token("p", "file:ops", expires_ms=100)))
    for requested_ms, expected_ms in ((0, 100), (500, 100), (60, 60)):
        view.write(AddOp(make_token("c", "p", expires_ms=requested_ms)))
        assert view.head_tokens.by_accessor["c"].expires_ms == expected_ms
        view.write(RevokeOp("c"))
    view.write(RevokeOp("p"))
    with pytest.raises(OperationFailedError):
        view.write(AddOp(make_token("orphan", "p")))


def test_expired_tokens_are_listed_until_revoked() -> None:
    view = InMemoryStore()
    for name, expires_ms in (("b", 20), ("a", 10), ("c", 0), ("d", 30)):
        view.write(AddOp(make_token(name, expires_ms=expires_ms)))
    assert view.head_tokens.expired(25, 10) == ["a", "b"]
    assert view.head_tokens.expired(25, 1) == ["a"]
    view.write(RevokeOp("a"))
    assert view.head_tokens.expired(25, 10) == ["b"]


def test_revoking_static_token_name_revokes_its_children() -> None:
    view = InMemoryStore()
    for new_token in (
        make_token("a", "file:ops"),
        make_token("b", "a"),
        make_token("c", "file:other"),
    ):
        view.write(AddOp(new_token))
    view.write(RevokeOp("file:ops"))
    assert list(view.head_tokens.by_accessor) == ["c"]
    with pytest.raises(OperationFailedError):
        view.write(RevokeOp("file:ops"))


ops = st.one_of(
    st.builds(SetOp, st.sampled_from("ab"), st.just(b"1"), st.none() | st.integers(0, 3)),
    st.builds(DeleteOp, st.sampled_from("ab")),
    st.builds(UndeleteOp, st.sampled_from("ab"), st.none() | st.integers(1, 3)),
    st.builds(DestroyOp, st.sampled_from("ab"), st.none() | st.integers(1, 3)),
)


@settings(deadline=None, suppress_health_check=list(HealthCheck))
@given(st.lists(ops, max_size=30))
def test_random_operations_keep_version_invariants(operations) -> None:
    view = InMemoryStore()
    highest: dict[str, int] = {}
    for op in operations:
        before = view.current(op.key)
        try:
            planned = view.write(op)
        except OperationFailedError as e:
            cause = e.cause
        else:
            cause = None
        if cause is not None:
            assert isinstance(cause, (VersionConflictError, MissingError))
            if isinstance(op, SetOp):
                assert op.expected not in (None, before)
            continue
        if isinstance(op, SetOp):
            assert op.expected in (None, before)
            assert planned.version > highest.get(op.key, 0)
            highest[op.key] = planned.version
        state = view.states.get(op.key)
        if state is None:
            highest.pop(op.key, None)  # Destroying the whole key resets its numbering.
        else:
            numbers = [v.number for v in state.versions]
            assert numbers == sorted(set(numbers))


def test_version_readability() -> None:
    assert Version(1, 0).is_readable(10)
    assert not Version(1, 0, expires_ms=10).is_readable(10)
    assert not Version(1, 0, deleted_ms=1).is_readable(10)
    assert not Version(1, 0, destroyed=True).is_readable(10)


def test_settings_apply_to_all_versions_and_may_precede_first() -> None:
    view = InMemoryStore()
    key_settings = KeySettings(max_versions=2, must_expect=True, ttl_ms=500, notes={"a": "b"})
    view.write(SettingsOp("k", lambda _: key_settings))
    assert view.current("k") == 0
    with pytest.raises(OperationFailedError):
        view.write(SetOp("k", b"1"))
    assert view.write(SetOp("k", b"1", newest=0)).version == 1
    assert (view.current("k", 1499), view.current("k", 1500)) == (1, 0)
    for n in (1, 2):
        view.write(SetOp("k", b"1", expected=n))
    view.write(DestroyOp("k", 2))
    state = view.states["k"]
    assert ([v.number for v in state.versions], state.settings) == ([2, 3], key_settings)


def test_newest_precondition_counts_deleted_versions() -> None:
    view = InMemoryStore()
    view.write(SetOp("k", b"1"))
    view.write(DeleteOp("k"))
    for wrong_version in (-1, 0, 2):
        with pytest.raises(OperationFailedError):
            view.write(SetOp("k", b"2", newest=wrong_version))
    assert view.write(SetOp("k", b"2", newest=1)).version == 2


def test_previous_release_can_decode_settings() -> None:
    """The previous release knows three fields of `MarkDeleted` and one of `KeyState`."""

    class MarkDeleted(msgspec.Struct, array_like=True, tag="delete"):
        key: str
        version: int
        deleted_ms: int

    class State(msgspec.Struct, array_like=True):
        versions: tuple[Version, ...]

    change = (
        InMemoryStore().write(SettingsOp("k", lambda _: KeySettings(notes={"a": "b"}))).changes[0]
    )
    decoded = msgspec.msgpack.decode(encode_changes((change,)), type=tuple[MarkDeleted])
    assert decoded[0] == MarkDeleted("k", 0, 1000)
    raw = msgspec.msgpack.encode(kv.apply(None, change))  # type: ignore[arg-type]  # a key change
    assert msgspec.msgpack.decode(raw, type=State).versions[0].destroyed
