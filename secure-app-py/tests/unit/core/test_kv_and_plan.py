"""Tests of key versions and write planning: preconditions, atomicity and idempotent replay."""

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from secure_store.core.access.token_changes import PutToken
from secure_store.core.access.tokens import RETENTION_MS, TokenSet
from secure_store.core.keyspace import kv
from secure_store.core.keyspace.changes import (
    CacheResponse,
    KeySettings,
    decode_changes,
    encode_changes,
)
from secure_store.core.keyspace.kv import KeyState, MissingError, Version, VersionConflictError
from secure_store.core.keyspace.plan import (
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


class InMemoryStore:
    """A dictionary-backed implementation of the planner's `HeadView`."""

    def __init__(self) -> None:
        self.states: dict[str, KeyState | None] = {}
        self.responses: dict[bytes, CacheResponse] = {}
        self.head_tokens = TokenSet()
        self.legacy_responses_until_ms = 0

    def head_state(self, key: str) -> KeyState | None:
        return self.states.get(key)

    def head_cached_response(self, scope: bytes):
        return self.responses.get(scope)

    def has_room_for_response(self, scope: bytes, now_ms: int) -> bool:
        return True

    def write(self, *ops, now_ms: int = 1000, idempotency: Idempotency | None = None):
        """Plan the operations as one write, apply its changes, and return the plan."""
        planned = plan(Write(ops, lambda v: repr(v).encode(), idempotency), self, now_ms)
        for change in decode_changes(encode_changes(planned.changes)):
            if isinstance(change, CacheResponse):
                self.responses[change.scope_hash] = change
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
    store = InMemoryStore()
    for i in range(1, 31):
        assert store.write(SetOp("k", b"1")).version == i
    numbers = [v.number for v in store.states["k"].versions]
    assert numbers == list(range(11, 31))


def test_expected_version_must_be_current_version() -> None:
    store = InMemoryStore()
    store.write(SetOp("k", b"1", expected=0))
    with pytest.raises(OperationFailedError) as failed:
        store.write(SetOp("k", b"2", expected=0))
    assert isinstance(failed.value.cause, VersionConflictError)
    assert failed.value.cause.current == 1
    store.write(SetOp("k", b"2", expected=1))
    store.write(DeleteOp("k"))
    store.write(SetOp("k", b"3", expected=0))
    assert store.current("k") == 3, "version numbers are never reused"


def test_deleted_version_can_be_restored_but_destroyed_cannot() -> None:
    store = InMemoryStore()
    store.write(SetOp("k", b"1"))
    store.write(DeleteOp("k"))
    assert store.current("k") == 0
    with pytest.raises(OperationFailedError):
        store.write(DeleteOp("k"))
    store.write(UndeleteOp("k", None))
    assert store.current("k") == 1
    store.write(DestroyOp("k", 1))
    assert store.current("k") == 0
    with pytest.raises(OperationFailedError):
        store.write(UndeleteOp("k", 1))
    store.write(DestroyOp("k", None))
    assert store.states["k"] is None


def test_value_expires_at_ttl() -> None:
    store = InMemoryStore()
    store.write(SetOp("k", b"1", ttl_ms=500), now_ms=1000)
    assert store.current("k", 1499) == 1
    assert store.current("k", 1500) == 0
    assert store.write(SetOp("k", b"2", expected=0), now_ms=1500).version == 2


def test_transaction_sees_own_changes_and_fails_atomically() -> None:
    store = InMemoryStore()
    planned = store.write(SetOp("a", b"1"), SetOp("a", b"2", expected=1), CheckOp("a", 2))
    assert planned.body == b"[1, 2, 2]"
    with pytest.raises(OperationFailedError) as failed:
        store.write(SetOp("b", b"1"), CheckOp("a", 9))
    assert failed.value.index == 1
    assert "b" not in store.states


def test_retry_is_replayed_and_reused_key_is_rejected() -> None:
    store = InMemoryStore()
    idempotency = Idempotency(b"scope", b"request", 5000)
    first = store.write(SetOp("k", b"1"), idempotency=idempotency)
    second = store.write(SetOp("k", b"1"), idempotency=idempotency)
    assert second.replayed
    assert second.body == first.body
    assert second.changes == ()
    with pytest.raises(IdempotencyKeyReusedError):
        store.write(SetOp("k", b"2"), idempotency=Idempotency(b"scope", b"other", 5000))
    assert not store.write(SetOp("k", b"1"), now_ms=5000, idempotency=idempotency).replayed, (
        "the cached response has expired"
    )


def make_token(accessor: str, parent: str = "", uses: int = -1, expires_ms: int = 0) -> PutToken:
    """Build a token with the public ID `accessor`.

    The defaults mean no parent, unlimited uses and no expiry.
    """
    hashed = accessor.encode() * 4
    return PutToken(accessor, hashed, ("user",), "", 0, expires_ms, uses, parent)


def test_revocation_cascades_to_descendants() -> None:
    store = InMemoryStore()
    for new_token in (make_token("a"), make_token("b", "a"), make_token("c", "b"), make_token("d")):
        store.write(AddOp(new_token))
    store.write(RevokeOp("a"))
    assert list(store.head_tokens.by_accessor) == ["d"]
    for accessor in ("a", "b", "c"):
        assert store.head_tokens.find(accessor.encode() * 4, 0) is None
    with pytest.raises(OperationFailedError):
        store.write(RevokeOp("a"))


def test_exhausted_or_expired_token_is_invalid() -> None:
    store = InMemoryStore()
    store.write(AddOp(make_token("a", uses=2)))
    store.write(AddOp(make_token("e", expires_ms=100)))
    store.write(UseTokenOp("a"))
    store.write(UseTokenOp("a"))
    with pytest.raises(OperationFailedError):
        store.write(UseTokenOp("a"))
    assert store.head_tokens.find(b"aaaa", 0) is None
    assert store.head_tokens.find(b"eeee", 99) is not None
    assert store.head_tokens.find(b"eeee", 100) is None


def test_child_token_needs_live_parent_and_inherits_expiry() -> None:
    store = InMemoryStore()
    store.write(AddOp(make_token("p", "file:ops", expires_ms=100)))
    for requested_ms, expected_ms in ((0, 100), (500, 100), (60, 60)):
        store.write(AddOp(make_token("c", "p", expires_ms=requested_ms)))
        assert store.head_tokens.by_accessor["c"].expires_ms == expected_ms
        store.write(RevokeOp("c"))
    store.write(RevokeOp("p"))
    with pytest.raises(OperationFailedError):
        store.write(AddOp(make_token("orphan", "p")))


def test_expired_tokens_are_listed_until_revoked() -> None:
    store = InMemoryStore()
    for name, expires_ms in (("b", 20), ("a", 10), ("c", 0), ("d", 30)):
        store.write(AddOp(make_token(name, expires_ms=expires_ms)))
    assert store.head_tokens.removable(RETENTION_MS + 25, 10) == ["a", "b"]
    assert store.head_tokens.removable(RETENTION_MS + 25, 1) == ["a"]
    store.write(RevokeOp("a"))
    assert store.head_tokens.removable(RETENTION_MS + 25, 10) == ["b"]


def test_revoking_static_token_name_revokes_its_children() -> None:
    store = InMemoryStore()
    for new_token in (
        make_token("a", "file:ops"),
        make_token("b", "a"),
        make_token("c", "file:other"),
    ):
        store.write(AddOp(new_token))
    store.write(RevokeOp("file:ops"))
    assert list(store.head_tokens.by_accessor) == ["c"]
    with pytest.raises(OperationFailedError):
        store.write(RevokeOp("file:ops"))


ops = st.one_of(
    st.builds(SetOp, st.sampled_from("ab"), st.just(b"1"), st.none() | st.integers(0, 3)),
    st.builds(DeleteOp, st.sampled_from("ab")),
    st.builds(UndeleteOp, st.sampled_from("ab"), st.none() | st.integers(1, 3)),
    st.builds(DestroyOp, st.sampled_from("ab"), st.none() | st.integers(1, 3)),
)


@settings(deadline=None, suppress_health_check=list(HealthCheck))
@given(st.lists(ops, max_size=30))
def test_random_operations_keep_version_invariants(operations) -> None:
    store = InMemoryStore()
    highest_version: dict[str, int] = {}
    for op in operations:
        version_before = store.current(op.key)
        try:
            planned = store.write(op)
        except OperationFailedError as error:
            cause = error.cause
        else:
            cause = None
        if cause is not None:
            assert isinstance(cause, (VersionConflictError, MissingError))
            if isinstance(op, SetOp):
                assert op.expected not in (None, version_before)
            continue
        if isinstance(op, SetOp):
            assert op.expected in (None, version_before)
            assert planned.version > highest_version.get(op.key, 0)
            highest_version[op.key] = planned.version
        state = store.states.get(op.key)
        if state is None:
            highest_version.pop(op.key, None)  # Destroying the whole key resets its numbering.
        else:
            numbers = [v.number for v in state.versions]
            assert numbers == sorted(set(numbers))


def test_expired_deleted_or_destroyed_version_is_unreadable() -> None:
    assert Version(1, 0).is_readable(10)
    assert not Version(1, 0, expires_ms=10).is_readable(10)
    assert not Version(1, 0, deleted_ms=1).is_readable(10)
    assert not Version(1, 0, destroyed=True).is_readable(10)


def test_settings_can_be_set_before_first_write_and_apply_to_all_versions() -> None:
    store = InMemoryStore()
    key_settings = KeySettings(max_versions=2, must_expect=True, ttl_ms=500, notes={"a": "b"})
    store.write(SettingsOp("k", lambda _: key_settings))
    assert store.current("k") == 0
    with pytest.raises(OperationFailedError):
        store.write(SetOp("k", b"1"))
    assert store.write(SetOp("k", b"1", newest=0)).version == 1
    assert (store.current("k", 1499), store.current("k", 1500)) == (1, 0)
    for n in (1, 2):
        store.write(SetOp("k", b"1", expected=n))
    store.write(DestroyOp("k", 2))
    state = store.states["k"]
    assert ([v.number for v in state.versions], state.settings) == ([2, 3], key_settings)


def test_newest_precondition_counts_deleted_versions() -> None:
    store = InMemoryStore()
    store.write(SetOp("k", b"1"))
    store.write(DeleteOp("k"))
    for wrong_version in (-1, 0, 2):
        with pytest.raises(OperationFailedError):
            store.write(SetOp("k", b"2", newest=wrong_version))
    assert store.write(SetOp("k", b"2", newest=1)).version == 2
