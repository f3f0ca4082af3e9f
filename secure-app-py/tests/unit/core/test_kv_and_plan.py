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


class HeadView:
    """A dictionary-backed implementation of the planner's `HeadView`."""

    def __init__(self) -> None:
        self.states: dict[str, KeyState | None] = {}
        self.answers: dict[bytes, SimpleNamespace] = {}
        self.head_tokens = TokenSet()

    def head_state(self, key: str) -> KeyState | None:
        return self.states.get(key)

    def head_cached_response(self, scope: bytes):
        return self.answers.get(scope)

    def do(self, *ops, now_ms: int = 1000, again: Idempotency | None = None):
        planned = plan(Write(ops, lambda v: repr(v).encode(), again), self, now_ms)
        for change in decode_changes(encode_changes(planned.changes)):
            if isinstance(change, CacheResponse):
                self.answers[change.scope_hash] = SimpleNamespace(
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
        state = self.states.get(key)
        return state.current(now_ms) if state is not None else 0


def test_versions_grow_and_twenty_are_kept() -> None:
    view = HeadView()
    for i in range(1, 31):
        assert view.do(SetOp("k", b"1")).version == i
    numbers = [v.number for v in view.states["k"].versions]
    assert numbers == list(range(11, 31))


def test_expected_version_is_what_a_read_gives_and_zero_is_nothing() -> None:
    view = HeadView()
    view.do(SetOp("k", b"1", expected=0))
    with pytest.raises(OperationFailedError) as failed:
        view.do(SetOp("k", b"2", expected=0))
    assert isinstance(failed.value.cause, VersionConflictError)
    assert failed.value.cause.current == 1
    view.do(SetOp("k", b"2", expected=1))
    view.do(DeleteOp("k"))
    view.do(SetOp("k", b"3", expected=0))
    assert view.current("k") == 3, "version numbers are never reused"


def test_a_deleted_version_comes_back_and_a_destroyed_one_does_not() -> None:
    view = HeadView()
    view.do(SetOp("k", b"1"))
    view.do(DeleteOp("k"))
    assert view.current("k") == 0
    with pytest.raises(OperationFailedError):
        view.do(DeleteOp("k"))
    view.do(UndeleteOp("k", None))
    assert view.current("k") == 1
    view.do(DestroyOp("k", 1))
    assert view.current("k") == 0
    with pytest.raises(OperationFailedError):
        view.do(UndeleteOp("k", 1))
    view.do(DestroyOp("k", None))
    assert view.states["k"] is None


def test_a_value_expires_by_the_time_that_is_passed_in() -> None:
    view = HeadView()
    view.do(SetOp("k", b"1", ttl_ms=500), now_ms=1000)
    assert view.current("k", 1499) == 1
    assert view.current("k", 1500) == 0
    assert view.do(SetOp("k", b"2", expected=0), now_ms=1500).version == 2


def test_a_transaction_sees_its_own_changes_and_fails_whole() -> None:
    view = HeadView()
    planned = view.do(SetOp("a", b"1"), SetOp("a", b"2", expected=1), CheckOp("a", 2))
    assert planned.body == b"[1, 2, 2]"
    with pytest.raises(OperationFailedError) as failed:
        view.do(SetOp("b", b"1"), CheckOp("a", 9))
    assert failed.value.index == 1
    assert "b" not in view.states


def test_a_repeated_request_gets_its_first_answer_and_another_one_is_refused() -> None:
    view = HeadView()
    again = Idempotency(b"scope", b"request", 5000)
    first = view.do(SetOp("k", b"1"), again=again)
    second = view.do(SetOp("k", b"1"), again=again)
    assert second.replayed
    assert second.body == first.body
    assert second.changes == ()
    with pytest.raises(IdempotencyKeyReusedError):
        view.do(SetOp("k", b"2"), again=Idempotency(b"scope", b"other", 5000))
    assert not view.do(SetOp("k", b"1"), now_ms=5000, again=again).replayed, (
        "the cached response has expired"
    )


def token(accessor: str, parent: str = "", uses: int = -1, expires_ms: int = 0) -> PutToken:
    hashed = accessor.encode() * 4
    return PutToken(accessor, hashed, ("user",), "", 0, expires_ms, uses, parent)


def test_revoking_a_token_revokes_what_was_made_with_it() -> None:
    view = HeadView()
    for made in (token("a"), token("b", "a"), token("c", "b"), token("d")):
        view.do(AddOp(made))
    view.do(RevokeOp("a"))
    assert list(view.head_tokens.by_accessor) == ["d"]
    for accessor in ("a", "b", "c"):
        assert view.head_tokens.find(accessor.encode() * 4, 0) is None
    with pytest.raises(OperationFailedError):
        view.do(RevokeOp("a"))


def test_uses_are_counted_and_a_spent_or_expired_token_is_nobody() -> None:
    view = HeadView()
    view.do(AddOp(token("a", uses=2)))
    view.do(AddOp(token("e", expires_ms=100)))
    view.do(UseTokenOp("a"))
    view.do(UseTokenOp("a"))
    with pytest.raises(OperationFailedError):
        view.do(UseTokenOp("a"))
    assert view.head_tokens.find(b"aaaa", 0) is None
    assert view.head_tokens.find(b"eeee", 99) is not None
    assert view.head_tokens.find(b"eeee", 100) is None


def test_a_child_lives_no_longer_than_its_parent_and_needs_it_alive() -> None:
    view = HeadView()
    view.do(AddOp(token("p", "file:ops", expires_ms=100)))
    for asked, given_ms in ((0, 100), (500, 100), (60, 60)):
        view.do(AddOp(token("c", "p", expires_ms=asked)))
        assert view.head_tokens.by_accessor["c"].expires_ms == given_ms
        view.do(RevokeOp("c"))
    view.do(RevokeOp("p"))
    with pytest.raises(OperationFailedError):
        view.do(AddOp(token("orphan", "p")))


def test_expired_tokens_are_found_by_their_time_and_once_revoked_no_more() -> None:
    view = HeadView()
    for name, expires_ms in (("b", 20), ("a", 10), ("c", 0), ("d", 30)):
        view.do(AddOp(token(name, expires_ms=expires_ms)))
    assert view.head_tokens.expired(25, 10) == ["a", "b"]
    assert view.head_tokens.expired(25, 1) == ["a"]
    view.do(RevokeOp("a"))
    assert view.head_tokens.expired(25, 10) == ["b"]


def test_all_tokens_made_with_a_static_one_can_be_revoked_by_its_name() -> None:
    view = HeadView()
    for each in (token("a", "file:ops"), token("b", "a"), token("c", "file:other")):
        view.do(AddOp(each))
    view.do(RevokeOp("file:ops"))
    assert list(view.head_tokens.by_accessor) == ["c"]
    with pytest.raises(OperationFailedError):
        view.do(RevokeOp("file:ops"))


ops = st.one_of(
    st.builds(SetOp, st.sampled_from("ab"), st.just(b"1"), st.none() | st.integers(0, 3)),
    st.builds(DeleteOp, st.sampled_from("ab")),
    st.builds(UndeleteOp, st.sampled_from("ab"), st.none() | st.integers(1, 3)),
    st.builds(DestroyOp, st.sampled_from("ab"), st.none() | st.integers(1, 3)),
)


@settings(deadline=None, suppress_health_check=list(HealthCheck))
@given(st.lists(ops, max_size=30))
def test_numbers_only_grow_and_a_plan_is_checked_against_what_a_read_gives(some) -> None:
    view = HeadView()
    highest: dict[str, int] = {}
    for op in some:
        before = view.current(op.key)
        try:
            planned = view.do(op)
        except OperationFailedError as e:
            refused = e.cause
        else:
            refused = None
        if refused is not None:
            assert isinstance(refused, (VersionConflictError, MissingError))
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


def test_a_version_says_whether_it_is_readable() -> None:
    assert Version(1, 0).is_readable(10)
    assert not Version(1, 0, expires_ms=10).is_readable(10)
    assert not Version(1, 0, deleted_ms=1).is_readable(10)
    assert not Version(1, 0, destroyed=True).is_readable(10)


def test_settings_hold_for_every_version_and_come_before_the_first() -> None:
    view = HeadView()
    made = KeySettings(max_versions=2, must_expect=True, ttl_ms=500, notes={"a": "b"})
    view.do(SettingsOp("k", lambda _: made))
    assert view.current("k") == 0
    with pytest.raises(OperationFailedError):
        view.do(SetOp("k", b"1"))
    assert view.do(SetOp("k", b"1", newest=0)).version == 1
    assert (view.current("k", 1499), view.current("k", 1500)) == (1, 0)
    for n in (1, 2):
        view.do(SetOp("k", b"1", expected=n))
    view.do(DestroyOp("k", 2))
    state = view.states["k"]
    assert ([v.number for v in state.versions], state.settings) == ([2, 3], made)


def test_the_newest_version_counts_also_when_it_cannot_be_read() -> None:
    view = HeadView()
    view.do(SetOp("k", b"1"))
    view.do(DeleteOp("k"))
    for wrong in (-1, 0, 2):
        with pytest.raises(OperationFailedError):
            view.do(SetOp("k", b"2", newest=wrong))
    assert view.do(SetOp("k", b"2", newest=1)).version == 2


def test_a_node_of_the_release_before_reads_settings_as_nothing() -> None:
    """The previous release knows three fields of `MarkDeleted` and one of `KeyState`."""

    class MarkDeleted(msgspec.Struct, array_like=True, tag="delete"):
        key: str
        version: int
        deleted_ms: int

    class State(msgspec.Struct, array_like=True):
        versions: tuple[Version, ...]

    change = HeadView().do(SettingsOp("k", lambda _: KeySettings(notes={"a": "b"}))).changes[0]
    read = msgspec.msgpack.decode(encode_changes((change,)), type=tuple[MarkDeleted])
    assert read[0] == MarkDeleted("k", 0, 1000)
    raw = msgspec.msgpack.encode(kv.apply(None, change))  # type: ignore[arg-type]  # a key change
    assert msgspec.msgpack.decode(raw, type=State).versions[0].destroyed
