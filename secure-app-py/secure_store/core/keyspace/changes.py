"""The changes that make up a log record's payload. Both nodes apply them in the same order.

A record contains results, not requests. The primary chooses version numbers, timestamps and expiry
times when it plans a write. Applying a record is therefore deterministic.

A node of the previous release ignores additional fields at the end of a change, but cannot decode
a new change type or a new verb.
"""

from collections.abc import Callable

import msgspec

from secure_store.core.access.policy import PolicySet, Rule
from secure_store.core.access.token_changes import PutToken, RevokeToken, UseToken
from secure_store.core.internal_keys import INTERNAL_PREFIX

# In a stored policy, this rule adds `destroy` to the verbs of the rule before it. Its pattern
# matches no valid key, so no user's rule can be mistaken for it.
_DESTROY_MARKER = Rule(INTERNAL_PREFIX + "destroy", ())
# As the last rule of a stored policy, this marks the policy as deleted. Release 0.5.0 put the
# role's base rules before it, and they are ignored.
_DELETION_MARKER = Rule(INTERNAL_PREFIX + "deleted", ())


class PutValue(msgspec.Struct, frozen=True, array_like=True, tag="put"):
    """Store a new version of a key."""

    key: str
    version: int
    value: bytes  # Compact JSON text.
    created_ms: int
    expires_ms: int  # 0 means never.


class KeySettings(msgspec.Struct, frozen=True, array_like=True):
    """Settings that apply to all versions of a key."""

    max_versions: int = 0  # How many versions to keep. 0 means the default.
    must_expect: bool = False  # Whether a write must specify the version that it replaces.
    ttl_ms: int = 0  # Default TTL of new values. 0 means none.
    notes: dict[str, str] = {}  # User-defined metadata.


class MarkDeleted(msgspec.Struct, frozen=True, array_like=True, tag="delete"):
    """Soft-delete or undelete a version, or change a key's settings.

    If `settings` is present, `version` is 0 and `deleted_ms` is the time of the change. The
    stored format has no separate change type for settings.
    """

    key: str
    version: int
    deleted_ms: int  # 0 undeletes the version.
    settings: KeySettings | None = None


class Destroy(msgspec.Struct, frozen=True, array_like=True, tag="destroy"):
    """Permanently remove the value of one version, or the whole key if `version` is 0."""

    key: str
    version: int


class PutPolicy(msgspec.Struct, frozen=True, array_like=True, tag="policy"):
    """Replace or delete a role's stored policy. Build it with `from_rules` or `for_deletion`."""

    role: str
    stored_rules: tuple[Rule, ...]

    @classmethod
    def from_rules(cls, role: str, rules: tuple[Rule, ...]) -> PutPolicy:
        """Build the change that stores `rules`, with a marker in place of each `destroy` verb."""
        stored_rules: list[Rule] = []
        for rule in rules:
            other_verbs = tuple(verb for verb in rule.verbs if verb != "destroy")
            stored_rules.append(Rule(rule.pattern, other_verbs, rule.effect))
            if "destroy" in rule.verbs:
                stored_rules.append(_DESTROY_MARKER)
        return cls(role, tuple(stored_rules))

    @classmethod
    def for_deletion(cls, role: str) -> PutPolicy:
        """Build the change that deletes a stored policy."""
        return cls(role, (_DELETION_MARKER,))

    @property
    def is_deletion(self) -> bool:
        """Whether this change deletes the stored policy."""
        return self.stored_rules[-1:] == (_DELETION_MARKER,)

    def apply_to(self, policies: PolicySet) -> None:
        """Replace or delete the role's stored policy."""
        if self.is_deletion:
            policies.delete(self.role)
        else:
            policies.put(self.role, self.to_rules())

    def to_rules(self) -> tuple[Rule, ...]:
        """Return the rules that were passed to `from_rules`."""
        rules: list[Rule] = []
        for rule in self.stored_rules:
            if rule == _DESTROY_MARKER:
                rules[-1] = msgspec.structs.replace(rules[-1], verbs=(*rules[-1].verbs, "destroy"))
            else:
                rules.append(rule)
        return tuple(rules)


class CacheResponse(msgspec.Struct, frozen=True, array_like=True, tag="remember"):
    """Store the response to a request with an idempotency key, so that a retry can replay it."""

    scope_hash: bytes  # Hash of the principal and the idempotency key.
    request_hash: bytes  # Hash of the request.
    status: int
    body: bytes
    version: int  # 0 means none.
    expires_ms: int
    number: int = 0  # The request's number if `scope_hash` is that of a session, and otherwise 0.
    # The request's audit action, which distinguishes the methods of one path. Release 0.5.0 ignores
    # this field, and its responses have "", which matches any action.
    action: str = ""


class StoredResponse(msgspec.Struct, frozen=True, array_like=True):
    """A cached response to a request with an idempotency key."""

    request_hash: bytes
    status: int
    body: bytes
    version: int
    expires_ms: int
    number: int = 0  # See `CacheResponse`.
    action: str = ""  # See `CacheResponse`.

    @classmethod
    def from_change(cls, change: CacheResponse) -> StoredResponse:
        """Build the stored form of a `CacheResponse` change."""
        return cls(
            change.request_hash,
            change.status,
            change.body,
            change.version,
            change.expires_ms,
            change.number,
            change.action,
        )


class AuditInfo(msgspec.Struct, frozen=True, array_like=True, tag="audited"):
    """The data for a write's entry in the audit log of `node`.

    Because it is part of the record, a crash cannot lose the audit entry of a committed write. The
    node writes any missing entries when it starts.
    """

    node: str
    action: str
    addr: str
    key: str  # Plaintext or a keyed hash, depending on --audit_keys.
    request_id: str
    at_ms: int  # UTC.
    who: str
    name: str = ""  # The name of the caller's token.
    roles: str = ""  # The caller's roles, separated by commas.
    detail: str = ""

    @classmethod
    def for_node(
        cls, node: str, action: str, at_ms: int, key: str = "", detail: str = ""
    ) -> AuditInfo:
        """Build the data for a write that the node itself has started."""
        return cls(node, action, "", key, "", at_ms, f"node:{node}", detail=detail)


class Genesis(msgspec.Struct, frozen=True, array_like=True, tag="genesis"):
    """The first record of a cluster. It contains the secret that both nodes share."""

    token_key: bytes


# If `isinstance` fails for a struct class, it calls the metaclass. Code that runs for every change
# therefore compares `type(change)` instead, so these classes must have no subclasses.
TokenChange = PutToken | RevokeToken | UseToken
type Change = (
    PutValue
    | MarkDeleted
    | Destroy
    | PutToken
    | RevokeToken
    | UseToken
    | PutPolicy
    | CacheResponse
    | AuditInfo
    | Genesis
)

# This raises `msgspec.MsgspecError` if the payload of a record is malformed.
decode_changes: Callable[[bytes], tuple[Change, ...]] = msgspec.msgpack.Decoder(
    tuple[Change, ...]
).decode
encode_changes = msgspec.msgpack.Encoder().encode
