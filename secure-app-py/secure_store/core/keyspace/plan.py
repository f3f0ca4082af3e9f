"""Write planning: turns a client's operations into the changes of one log record.

A write is planned just before it is appended to the log. The plan sees all earlier records,
including those that are not decided yet, so checks such as `expected_version` are exact. If any
operation fails, the whole write fails.
"""

from collections.abc import Callable, Iterable
from typing import Protocol, assert_never

import msgspec

from secure_store.core.access.lineage import Adoption
from secure_store.core.access.policy import PolicySet
from secure_store.core.access.token_changes import PutToken, RevokeToken, UseToken
from secure_store.core.access.tokens import TokenSet, is_static
from secure_store.core.keyspace import kv
from secure_store.core.keyspace.changes import (
    AuditInfo,
    CacheResponse,
    Change,
    KeySettings,
    MarkDeleted,
    PutPolicy,
    StoredResponse,
)
from secure_store.core.keyspace.idempotency import MAX_CACHED_RESPONSES
from secure_store.core.keyspace.kv import KeyState
from secure_store.core.keyspace.token_capacity import LimitExceededError, make_room
from secure_store.vendor.nodekit.sessions import is_retry

MAX_TXN_OPS = 1024  # Limit on the operations in a client's transaction.


class SetOp(msgspec.Struct, frozen=True):
    """Store a new version of a key."""

    key: str
    value: bytes
    expected: int | None = None
    ttl_ms: int | None = None
    newest: int | None = None  # The required number of the newest version. See `kv.plan_set`.


class DeleteOp(msgspec.Struct, frozen=True):
    """Soft-delete a version of a key."""

    key: str
    expected: int | None = None
    version: int | None = None  # None selects the current version.


class CheckOp(msgspec.Struct, frozen=True):
    """Fail the write unless the key's current version is `expected`."""

    key: str
    expected: int


class UndeleteOp(msgspec.Struct, frozen=True):
    """Restore a soft-deleted version."""

    key: str
    version: int | None


class DestroyOp(msgspec.Struct, frozen=True):
    """Permanently remove one version, or the whole key if `version` is None."""

    key: str
    version: int | None


class ExpireOp(msgspec.Struct, frozen=True):
    """Destroy a version if it has expired, and do nothing otherwise."""

    key: str
    version: int


class SettingsOp(msgspec.Struct, frozen=True):
    """Update a key's settings. `change` maps the current settings to the new ones."""

    key: str
    change: Callable[[KeySettings], KeySettings]


class ConsumeOp(msgspec.Struct, frozen=True):
    """Count one use of a key, and destroy the key on its last use.

    Each use stores `value` again, so the key's version number is its number of uses plus one.
    Concurrent uses therefore need no version check and never conflict.
    """

    key: str
    value: bytes
    max_uses: int


class RenewOp(msgspec.Struct, frozen=True):
    """Make a renewable token expire `ttl_ms` from now, as far as its limits allow."""

    accessor: str
    ttl_ms: int | None = None  # None selects the token's default.


class RevokeOp(msgspec.Struct, frozen=True):
    """Revoke a token and its descendants."""

    accessor: str


class AdoptOp(msgspec.Struct, frozen=True):
    """Apply an adoption to a token. Do nothing if the token no longer exists."""

    accessor: str
    adoption: Adoption


class UseTokenOp(msgspec.Struct, frozen=True):
    """Consume one use of a token that has a use limit."""

    accessor: str


class AddOp(msgspec.Struct, frozen=True):
    """Add a token or a policy that has already been validated."""

    change: PutToken | PutPolicy


class DeletePolicyOp(msgspec.Struct, frozen=True):
    """Delete the stored policy of a role."""

    role: str


type KeyOp = SetOp | DeleteOp | CheckOp | UndeleteOp | DestroyOp | ExpireOp | SettingsOp | ConsumeOp
AccessOp = RenewOp | RevokeOp | AdoptOp | UseTokenOp | AddOp
type Op = KeyOp | AccessOp | DeletePolicyOp


class Idempotency(msgspec.Struct, frozen=True):
    """The data that identifies a retry.

    See `core/keyspace/idempotency.py` for the two forms of a scope hash.
    """

    # The name of the cached response: the hash of the principal and the session for a numbered
    # request, and otherwise the grouped hash of the principal and the idempotency key.
    scope_hash: bytes
    request_hash: bytes
    expires_ms: int
    # Returns the names under which releases up to 0.5.0 may have stored the response. Only the plan
    # can decide whether they are needed, because such responses may arrive while a write waits.
    legacy_hashes: Callable[[], Iterable[bytes]] = tuple
    number: int = 0  # The request's number within its session, or 0 for any other key.
    action: str = ""  # See `CacheResponse`.

    def to_change(self, body: bytes, version: int) -> CacheResponse:
        """Return the change that caches the response."""
        name = self.scope_hash
        return CacheResponse(
            name, self.request_hash, 200, body, version, self.expires_ms, self.number, self.action
        )


class Condition(msgspec.Struct, frozen=True):
    """A precondition on a key's current version, from `If-Match` or `If-None-Match`.

    The version must be in `versions`. An empty set matches any existing version. If `negated` is
    true, the version must not match.
    """

    key: str
    versions: frozenset[int] = frozenset()
    negated: bool = False

    def holds(self, current: int) -> bool:
        """Return whether the condition holds. `current` is 0 if the key has no value."""
        is_match = current in self.versions if self.versions else current > 0
        return is_match is not self.negated


class Write(msgspec.Struct, frozen=True):
    """A client's write. `render` builds the response body from the version of each operation."""

    ops: tuple[Op, ...]
    render: Callable[[list[int]], bytes] = lambda _: b""
    idempotency: Idempotency | None = None
    audit_info: AuditInfo | None = None
    conditions: tuple[Condition, ...] = ()
    ignore_missing: bool = False  # Skip operations on missing keys or versions instead of failing.
    # Raises if the caller has lost its token or a permission while the write was waiting.
    authorize: Callable[[], None] = lambda: None


class WritePlan(msgspec.Struct, frozen=True):
    """The changes to append, and the response to send once they are decided."""

    changes: tuple[Change, ...]
    body: bytes
    version: int  # The version from the last operation, or 0.
    replayed: bool = False


class WriteResult(msgspec.Struct, frozen=True):
    """The result of a decided write."""

    body: bytes
    version: int
    degraded: bool
    replayed: bool
    audit_seq: int = 0  # Sequence number of the write's audit entry, or 0 if it has none yet.


class WriteRejectedError(Exception):
    """The write was rejected before it started, so a retry is safe."""

    def __init__(self, reason: str, *, not_primary: bool) -> None:
        super().__init__(reason)
        self.reason = reason
        self.not_primary = not_primary


class OutcomeUnknownError(Exception):
    """The write has started, and it may or may not be decided later."""


class IdempotencyKeyReusedError(Exception):
    """The idempotency key was already used for a different request."""


class PreconditionFailedError(Exception):
    """A `Condition` does not hold. `current` is the key's current version, or 0."""

    def __init__(self, current: int) -> None:
        super().__init__("Precondition failed")
        self.current = current


class OperationFailedError(Exception):
    """The operation at `index` failed, for the reason given by `cause`."""

    def __init__(self, index: int, cause: kv.VersionConflictError | kv.MissingError) -> None:
        super().__init__(str(cause))
        self.index = index
        self.cause = cause
        self.report_index = True  # Whether the error response includes `index`.


# A response is a change while its record is in memory, and a row once the record is applied.
type CachedResponse = CacheResponse | StoredResponse


class HeadView(Protocol):
    """The state after all appended records, including undecided ones."""

    def head_state(self, key: str) -> KeyState | None:
        """Return the state of a key, or None if it does not exist."""

    def head_cached_response(self, scope_hash: bytes) -> CachedResponse | None:
        """Return the cached response for an idempotency scope, or None."""

    def has_room_for_response(self, scope_hash: bytes, now_ms: int) -> bool:
        """Return whether the limit on cached responses allows storing one under this hash."""

    @property
    def legacy_responses_until_ms(self) -> int:
        """A time by which all legacy responses have expired. See `idempotency.py`."""

    @property
    def head_tokens(self) -> TokenSet:
        """All tokens."""

    @property
    def head_policies(self) -> PolicySet:
        """All policies."""


def plan(write: Write, view: HeadView, now_ms: int) -> WritePlan:
    """Plan a write, or replay the cached response if it is a retry.

    Raises:
        OperationFailedError: An operation cannot be applied.
        PreconditionFailedError: A condition does not hold.
        IdempotencyKeyReusedError: The idempotency key belongs to a different request.
        SupersededError: The write is a late duplicate of a numbered request.
        LimitExceededError: There are too many tokens or cached responses.
        Exception: Any error of `write.authorize`.
    """
    idempotency = write.idempotency
    if idempotency is not None:
        cached = find_cached_response(idempotency, view, now_ms)
        if cached is not None and now_ms < cached.expires_ms:
            is_same_action = cached.action in ("", idempotency.action)
            if cached.request_hash != idempotency.request_hash or not is_same_action:
                raise IdempotencyKeyReusedError
            return WritePlan((), cached.body, cached.version, replayed=True)
    write.authorize()
    for condition in write.conditions:
        state = view.head_state(condition.key)
        current = state.current(now_ms) if state is not None else 0
        if not condition.holds(current):
            raise PreconditionFailedError(current)
    updated_states: dict[str, KeyState | None] = {}
    changes: list[Change] = []
    versions: list[int] = []
    for index, op in enumerate(write.ops):
        try:
            op_changes, version = _plan_op(
                op, updated_states, view, now_ms, has_condition=bool(write.conditions)
            )
        except (kv.VersionConflictError, kv.MissingError) as e:
            if not (write.ignore_missing and isinstance(e, kv.MissingError)):
                raise OperationFailedError(index, e) from None
            op_changes, version = [], 0
        versions.append(version)
        changes += op_changes
    body = write.render(versions)
    version = versions[-1] if versions else 0
    # A write without operations uses up its idempotency key, which cancels a delayed request.
    if idempotency is not None and (changes or not write.ops):
        response = idempotency.to_change(body, version)
        _check_room(write, response, view, now_ms)
        changes.append(response)
    if write.audit_info is not None and changes:
        changes.append(write.audit_info)
    return WritePlan(tuple(changes), body, version)


def find_cached_response(
    idempotency: Idempotency, view: HeadView, now_ms: int
) -> CachedResponse | None:
    """Return the latest cached response to an earlier attempt. It may have expired.

    Raises:
        SupersededError: The request's session has continued with a higher number.
    """
    latest = view.head_cached_response(idempotency.scope_hash)
    if idempotency.number and latest is not None:
        if is_retry(idempotency.number, latest.number):
            return latest
        latest = None  # It belongs to an earlier request of the session.
    if now_ms >= view.legacy_responses_until_ms:
        return latest
    for other in map(view.head_cached_response, idempotency.legacy_hashes()):
        if latest is None or (other is not None and other.expires_ms > latest.expires_ms):
            latest = other
    return latest


def _check_room(write: Write, response: CacheResponse, view: HeadView, now_ms: int) -> None:
    """Reject a new value if the cache is full. Deletions and revocations must remain possible."""
    if not view.has_room_for_response(response.scope_hash, now_ms) and (
        not write.ops or any(isinstance(op, SetOp) for op in write.ops)
    ):
        raise LimitExceededError(
            "Too many idempotency keys",
            f"The store keeps at most {MAX_CACHED_RESPONSES:,} keys and sessions, each for 24 "
            "hours. Retry when some have expired, or omit the Idempotency-Key header.",
        )


def _plan_op(
    op: Op,
    updated_states: dict[str, KeyState | None],
    view: HeadView,
    now_ms: int,
    *,
    has_condition: bool,
) -> tuple[list[Change], int]:
    """Return an operation's changes, and the version to report or 0."""
    if isinstance(op, DeletePolicyOp):
        if op.role not in view.head_policies.stored:
            raise kv.MissingError
        return [PutPolicy.for_deletion(op.role)], 0
    if isinstance(op, AccessOp):
        return _plan_access_op(op, view.head_tokens, now_ms), 0
    change, version = _plan_key_op(op, updated_states, view, now_ms, has_condition=has_condition)
    return [] if change is None else [change], version


def _plan_access_op(op: AccessOp, tokens: TokenSet, now_ms: int) -> list[Change]:
    match op:
        case RevokeOp(accessor):
            if accessor not in tokens:
                raise kv.MissingError
            return [RevokeToken(accessor)]
        case RenewOp():
            return [_plan_renewal(op, tokens, now_ms)]
        case AdoptOp(accessor, adoption):
            token = tokens.by_accessor.get(accessor)
            return [] if token is None else [adoption.apply_to_token(token)]
        case UseTokenOp(accessor):
            token = tokens.by_accessor.get(accessor)
            if token is None or token.uses_left <= 0:
                raise kv.MissingError
            return [UseToken(accessor, token.uses_left - 1)]
        case AddOp(change):
            if isinstance(change, PutPolicy):
                return [change]
            token = _plan_token(change, tokens)
            return [*map(RevokeToken, make_room(token, tokens, now_ms)), token]


def _plan_key_op(
    op: KeyOp,
    updated_states: dict[str, KeyState | None],
    view: HeadView,
    now_ms: int,
    *,
    has_condition: bool,
) -> tuple[Change | None, int]:
    """Return an operation's change, or None if it has none, and the version to report, or 0.

    `updated_states` holds the keys that earlier operations of the same write have changed, and is
    updated in place.
    """
    state = updated_states[op.key] if op.key in updated_states else view.head_state(op.key)
    change: kv.KeyChange
    match op:
        case SetOp(key, value, expected, ttl_ms, newest):
            change = kv.plan_set(
                state,
                key,
                value,
                expected=expected,
                ttl_ms=ttl_ms,
                now_ms=now_ms,
                newest=newest,
                has_condition=has_condition,
            )
        case CheckOp(_, expected):
            kv.check_version(state, expected, now_ms)
            return None, expected
        case DeleteOp(key, expected, version):
            change = kv.plan_delete(state, key, expected=expected, now_ms=now_ms, version=version)
        case UndeleteOp(key, version):
            change = kv.plan_undelete(state, key, version)
        case DestroyOp(key, version):
            change = kv.plan_destroy(state, key, version)
        case SettingsOp(key, update):
            settings = update(
                kv.DEFAULT_SETTINGS if state is None else state.settings or kv.DEFAULT_SETTINGS
            )
            change = MarkDeleted(key, 0, now_ms, settings)
        case ExpireOp(key, version):
            return kv.plan_expiry(state, key, version, now_ms), version
        case ConsumeOp(key, value, max_uses):
            use = kv.plan_use(state, key, value, max_uses, now_ms)
            updated_states[key] = kv.apply(state, use)
            return use, 0
        case _:
            assert_never(op)
    updated_states[op.key] = kv.apply(state, change)
    return change, change.version


def _plan_token(token: PutToken, tokens: TokenSet) -> PutToken:
    """Check a new token against its parent, and cap its lifetime at the parent's.

    The parent must still exist when the token is appended. Otherwise the child would miss the
    parent's revocation and remain valid forever.
    """
    if is_static(token.parent):
        return token
    parent = tokens.by_accessor.get(token.parent)
    if parent is None:
        raise kv.MissingError
    if parent.expires_ms and not 0 < token.expires_ms <= parent.expires_ms:
        return msgspec.structs.replace(token, expires_ms=parent.expires_ms)
    return token


def _plan_renewal(op: RenewOp, tokens: TokenSet, now_ms: int) -> PutToken:
    """Return the token with its new expiry time. Raise `MissingError` if it cannot be renewed.

    A child never expires after its parent, so a request can be authenticated without looking at
    ancestors. To preserve that, a renewal neither extends a token beyond its parent's expiry time
    nor shortens it to before a child's.
    """
    token = tokens.by_accessor.get(op.accessor)
    if token is None or not token.renewal_ms or now_ms >= token.expires_ms:
        raise kv.MissingError
    parent = tokens.by_accessor.get(token.parent)
    limits_ms = (
        now_ms + (token.renewal_ms if token.is_periodic else op.ttl_ms or token.renewal_ms),
        # A token without a maximum lifetime must keep being renewed at its own interval.
        token.max_expires_ms or now_ms + token.renewal_ms,
        parent.expires_ms if parent is not None else 0,
    )
    expires_ms = min(limit_ms for limit_ms in limits_ms if limit_ms)
    if expires_ms < token.expires_ms:
        expires_ms = max(expires_ms, tokens.latest_child_expiry_ms(token.accessor))
    return msgspec.structs.replace(token, expires_ms=expires_ms)
