"""Tests of token renewal, token quotas and counted uses, as the planner enforces them."""

import os

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from secure_store.core.access import token_quotas
from secure_store.core.access.token_changes import PutToken
from secure_store.core.access.tokens import RETENTION_MS, TokenSet
from secure_store.core.keyspace import kv, plan
from secure_store.core.keyspace.changes import decode_changes, encode_changes
from secure_store.core.keyspace.kv import KeyState
from secure_store.core.keyspace.plan import AddOp, ConsumeOp, RenewOp, RevokeOp, SetOp, UseTokenOp
from secure_store.core.keyspace.token_capacity import LimitExceededError
from secure_store.node.logins.token_settings import DEFAULT_TTL_MS

MINUTE_MS, HOUR_MS, DAY_MINUTES = 60_000, 3_600_000, 1440


class Planner:
    """An in-memory `HeadView` that applies the writes that it plans."""

    def __init__(self) -> None:
        self.states: dict[str, KeyState | None] = {}
        self.head_tokens = TokenSet()

    def head_state(self, key: str) -> KeyState | None:
        return self.states.get(key)

    def head_cached_response(self, scope_hash: bytes) -> None:
        return None

    def write(self, op: plan.Op, now_ms: int = 0) -> None:
        changes = plan.plan(plan.Write((op,), lambda _: b""), self, now_ms).changes
        for change in decode_changes(encode_changes(changes)):
            if isinstance(change, kv.KeyChange):
                self.states[change.key] = kv.apply(self.head_state(change.key), change)
            else:
                self.head_tokens.apply(change)

    def add(self, accessor: str, **fields: object) -> None:
        """Add a token that expires at 100 ms, and is renewed by 100 ms."""
        token = PutToken(accessor, accessor.encode(), (), "", 0, 100, -1, "", renewal_ms=100)
        self.write(AddOp(msgspec.structs.replace(token, **fields)))

    def log_in(self, name: str, now_ms: int, ttl_ms: int = DEFAULT_TTL_MS, **fields: object) -> str:
        """Add the token of a login with an AppRole, and return its accessor."""
        accessor, owner = f"{name}-{now_ms}", f"approle:{name}"
        token = PutToken(accessor, accessor.encode(), (), "", now_ms, now_ms + ttl_ms, -1, owner)
        fields = {"quota_owner": owner, "renewal_ms": ttl_ms, **fields}
        self.write(AddOp(msgspec.structs.replace(token, **fields)), now_ms)
        return accessor

    def expiry_ms(self, accessor: str) -> int:
        return self.head_tokens.by_accessor[accessor].expires_ms


@pytest.mark.parametrize(
    ("fields", "ttl_ms", "expires_ms"),
    [
        ({}, None, 150),
        ({}, 10, 60),
        ({}, 900, 150),
        ({"max_expires_ms": 500}, 200, 250),
        ({"max_expires_ms": 500}, 900, 500),
        ({"max_expires_ms": 500, "is_periodic": True}, 900, 150),
    ],
)
def test_renewal_is_capped(fields: dict[str, object], ttl_ms: int | None, expires_ms: int) -> None:
    planner = Planner()
    planner.add("a", **fields)
    planner.write(RenewOp("a", ttl_ms), now_ms=50)
    assert planner.expiry_ms("a") == expires_ms


def test_expired_revoked_or_fixed_token_is_not_renewed() -> None:
    planner = Planner()
    planner.add("expired", expires_ms=50)
    planner.add("fixed", renewal_ms=0)
    planner.add("revoked")
    planner.write(RevokeOp("revoked"))
    for accessor in ("expired", "fixed", "revoked"):
        with pytest.raises(plan.OperationFailedError):
            planner.write(RenewOp(accessor), now_ms=50)


@given(st.lists(st.tuples(st.sampled_from("abc"), st.integers(1, 900)), min_size=1, max_size=10))
def test_child_never_expires_after_its_parent(renewals: list[tuple[str, int]]) -> None:
    planner = Planner()
    for accessor, parent in (("a", ""), ("b", "a"), ("c", "b")):
        planner.add(accessor, parent=parent, max_expires_ms=800)
    for accessor, ttl_ms in renewals:
        planner.write(RenewOp(accessor, ttl_ms))
        assert planner.expiry_ms("c") <= planner.expiry_ms("b") <= planner.expiry_ms("a") <= 800


def test_renewed_token_is_not_removed_at_its_earlier_expiry_time() -> None:
    planner = Planner()
    planner.add("issued")
    planner.add("login", quota_owner="approle:web")
    for accessor in ("issued", "login", "login"):
        planner.write(RenewOp(accessor), now_ms=90)
    assert planner.head_tokens.removable(150, 10) == []
    assert planner.head_tokens.removable(RETENTION_MS + 150, 10) == ["login"]
    assert planner.head_tokens.removable(RETENTION_MS + 200, 10) == ["login", "issued"]


def test_one_owner_cannot_fill_the_token_table(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(token_quotas, "MAX_TOKENS_PER_OWNER", 2)
    monkeypatch.setattr(token_quotas, "MAX_QUOTA_TOKENS", 3)
    planner = Planner()
    planner.add("a1", quota_owner="a")
    planner.write(RenewOp("a1"))
    planner.add("a2", quota_owner="a", parent="a1")
    with pytest.raises(LimitExceededError):
        planner.add("a3", quota_owner="a")
    planner.add("b1", quota_owner="b")
    with pytest.raises(LimitExceededError):
        planner.add("b2", quota_owner="b")
    planner.add("issued by an admin")
    planner.write(RevokeOp("a1"))
    planner.add("a3", quota_owner="a")


@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.parametrize("days", [365 if os.environ.get("LONG_COMMANDS") == "1" else 34])
@pytest.mark.parametrize(
    ("ttl_ms", "renewal_ms"),
    [(HOUR_MS, HOUR_MS), (DEFAULT_TTL_MS, DEFAULT_TTL_MS), (DEFAULT_TTL_MS, 0)],
    ids=["native", "vault-service", "vault-batch"],
)
def test_default_approle_survives_a_login_every_minute(
    ttl_ms: int, renewal_ms: int, days: int
) -> None:
    """After 32 days, tokens expire as fast as they are created."""
    planner = Planner()
    tokens = planner.head_tokens
    for now_ms in range(0, days * DAY_MINUTES * MINUTE_MS, MINUTE_MS):
        planner.log_in("ci", now_ms, ttl_ms, renewal_ms=renewal_ms)
        for accessor in tokens.removable(now_ms, 100):  # This is what the sweeper does.
            planner.write(RevokeOp(accessor))
        assert not tokens.quotas.near_limit
    assert len(tokens.by_accessor) == ttl_ms // MINUTE_MS + 1  # No token was revoked early.


@pytest.fixture(params=["MAX_TOKENS_PER_LOGIN_ROLE", "MAX_QUOTA_TOKENS"])
def planner_for_two(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Planner:
    """Return a planner in which either an AppRole's quota or the table has room for two tokens."""
    monkeypatch.setattr(token_quotas, request.param, 2)
    return Planner()


def test_invalid_tokens_do_not_count(planner_for_two: Planner) -> None:
    planner = planner_for_two
    valid = planner.log_in("ci", 0)
    for now_ms in range(10, 100, 10):
        planner.write(UseTokenOp(planner.log_in("ci", now_ms, uses_left=1)))
        planner.log_in("ci", now_ms + 1, ttl_ms=1)
    assert valid in planner.head_tokens


def test_only_an_old_batch_token_makes_room(planner_for_two: Planner) -> None:
    planner = planner_for_two
    service, batch = planner.log_in("ci", 0), planner.log_in("ci", 1, renewal_ms=0)
    with pytest.raises(LimitExceededError):
        planner.log_in("ci", HOUR_MS)
    with pytest.raises(LimitExceededError):  # A child must not displace its own parent.
        planner.log_in("ci", 2 * HOUR_MS, parent=batch)
    newest = planner.log_in("ci", 2 * HOUR_MS)
    assert list(planner.head_tokens.by_accessor) == [service, newest]
    with pytest.raises(LimitExceededError):
        planner.log_in("ci", 9 * HOUR_MS)


def test_key_is_destroyed_by_its_last_use() -> None:
    planner = Planner()
    planner.write(SetOp("secret", b"1"))
    for _ in range(25):  # More than the retained versions.
        planner.write(ConsumeOp("secret", b"1", max_uses=25))
    with pytest.raises(plan.OperationFailedError):
        planner.write(ConsumeOp("secret", b"1", max_uses=25))
