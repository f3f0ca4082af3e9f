"""The store's access rules as an executable model. It shares no code with the store.

`sim/test_access_model.py` compares it with two real nodes on seeded sequences of grants, changes,
revocations, expiries, restarts and failovers.

A request is allowed if its token is valid and each of the token's *limits* allows it. A limit is a
set of roles, whose rules are looked up at the time of the request. A token's limits are:

* Its own roles.
* The roles that each of its creators had when it created the next credential. The creators of a
  login are the last token that wrote the AppRole, and the token that issued the secret ID. Those of
  a JWT login are the last writers of the mount's configuration and of the JWT role.
* The current roles of its static ancestors.

A credential is valid only while all of its static ancestors are in the node's tokens file, each
with the same name and secret.

A route may return a stored value only if `Model.discloses` allows that.

Each `may_*` method states the condition for an operation, and the next method states its effect.
"""

from dataclasses import dataclass, field
from functools import cache
from math import inf
from typing import NamedTuple

VERBS = ("read", "write", "delete", "list", "audit", "admin", "destroy")
MAX_CREATOR_ROLE_SETS = 8
MAX_VERSIONS = 20
UNPRIVILEGED_TTL_MS = 24 * 3_600_000

Roles = frozenset[str]


class Rule(NamedTuple):
    """A rule that allows or denies one verb on the keys that match a pattern."""

    pattern: str
    verb: str
    allows: bool = True


BUILT_IN_POLICIES = {
    "admin": [Rule("*", verb) for verb in VERBS],
    "user": [Rule("*", "read"), Rule("*", "list")],
}


@cache
def matches(pattern: str, key: str) -> bool:
    """Return whether a key matches. `+` stands for one segment, and a final `*` for the rest."""
    parts, segments = pattern.split("/"), key.split("/")
    if parts[-1] == "*" and len(segments) >= len(parts):
        parts[-1:] = ["+"] * (len(segments) - len(parts) + 1)
    return len(parts) == len(segments) and all(
        part in ("+", segment) for part, segment in zip(parts, segments, strict=True)
    )


def decide(rules: list[Rule], verb: str, key: str) -> bool | None:
    """Return the decision of the most specific rule, or None. Among equals, deny wins."""
    candidates = [
        ([{"+": 1, "*": 2}.get(part, 0) for part in rule.pattern.split("/")], rule.allows)
        for rule in rules
        if rule.verb == verb and matches(rule.pattern, key)
    ]
    return min(candidates)[1] if candidates else None


@dataclass(frozen=True)
class StaticToken:
    """An entry of a tokens file, apart from its roles. With a new secret, it is another token."""

    name: str
    secret: str


@dataclass(frozen=True)
class Origin:
    """The roles of a credential's creators, and its static ancestors."""

    role_sets: frozenset[Roles] = frozenset()
    ancestors: frozenset[StaticToken] = frozenset()

    def __or__(self, other: Origin) -> Origin:
        return Origin(self.role_sets | other.role_sets, self.ancestors | other.ancestors)


@dataclass(eq=False)
class AppRole:
    """An AppRole. It outlives the token that created it."""

    name: str
    roles: Roles
    origin: Origin
    exists: bool = True


@dataclass(eq=False)
class SecretId:
    """A password of an AppRole. It outlives the token that issued it."""

    approle: AppRole
    origin: Origin
    expires_ms: float
    uses_left: float


@dataclass(eq=False)
class JwtRole:
    """A JWT role. It outlives the token that wrote it."""

    key: str  # Managing it needs `admin` on this key.
    roles: Roles
    subject: str
    origin: Origin


@dataclass(eq=False)
class Mount:
    """A JWT or Kubernetes login method. Its origin comes from the writer of its configuration."""

    path: str
    type: str
    description: str = ""
    trusted_key: str | None = None  # None until the mount is configured.
    origin: Origin = Origin()
    jwt_roles: dict[str, JwtRole] = field(default_factory=dict)

    @property
    def config_key(self) -> str:
        """The key on which a caller needs `admin` to manage the configuration."""
        return f"auth/{self.path}/config"

    def role_key(self, name: str) -> str:
        """Return the key on which a caller needs `admin` to manage a JWT role."""
        return f"auth/{self.path}/role/{name}"


@dataclass(eq=False)
class Token:
    """A stored token. Its parent is a token, an AppRole, a JWT role or a static token's name."""

    roles: Roles
    parent: Token | AppRole | JwtRole | str
    origin: Origin  # What the parent does not supply. It is empty if the parent is a token.
    expires_ms: float
    uses_left: float = inf
    is_privileged: bool = False  # Whether its creator had `admin` on `tokens`.
    is_revoked: bool = False


type Caller = Token | StaticToken
type Credential = Token | AppRole | SecretId | Mount | JwtRole


@dataclass(eq=False)
class Version:
    """A value that was written. Its number is reused after the whole key has been destroyed."""

    key: str
    number: int
    value: str
    expires_ms: float
    is_deleted: bool = False
    is_destroyed: bool = False
    is_retained: bool = True


@dataclass
class Files:
    """The last usable contents of one node's tokens file and policies file."""

    tokens: dict[StaticToken, Roles] = field(default_factory=dict)
    policies: dict[str, list[Rule]] = field(default_factory=dict)

    def find_token(self, name: str) -> StaticToken | None:
        """Return the token that has a name in the tokens file."""
        return next((token for token in self.tokens if token.name == name), None)


@dataclass
class Model:
    """The state of a pair. Neither a restart nor a failover changes it.

    Attributes:
        keys: One key of each class that the patterns in use can distinguish.
        files: The files of the node that handles the request.
    """

    keys: list[str]
    files: Files
    now_ms: int = 0
    stored_policies: dict[str, list[Rule]] = field(default_factory=dict)
    tokens: list[Token] = field(default_factory=list)
    approles: dict[str, AppRole] = field(default_factory=dict)
    secret_ids: list[SecretId] = field(default_factory=list)
    mounts: dict[str, Mount] = field(default_factory=dict)
    versions: list[Version] = field(default_factory=list)

    # Values

    def retained(self, key: str) -> list[Version]:
        """Return the history of a key, oldest first."""
        return [version for version in self.versions if version.key == key and version.is_retained]

    def set_value(self, key: str, value: str, ttl_ms: float) -> None:
        """Add a version, and drop the oldest one if the history is full."""
        number = max((version.number for version in self.retained(key)), default=0) + 1
        self.versions.append(Version(key, number, value, self.now_ms + ttl_ms))
        for version in self.retained(key)[:-MAX_VERSIONS]:
            version.is_retained = False

    def destroy_key(self, key: str) -> None:
        """Remove a key with its history."""
        for version in self.retained(key):
            version.is_retained = False

    def is_readable(self, version: Version) -> bool:
        """Return whether a version can be read with sufficient permissions."""
        is_removed = version.is_deleted or version.is_destroyed or not version.is_retained
        return not is_removed and self.now_ms < version.expires_ms

    def discloses(self, caller: Caller, version: Version) -> bool:
        """Return whether any route may return a version's value to a valid token."""
        return self.is_readable(version) and self.allows(caller, "read", version.key)

    def read(self, caller: Caller, key: str, number: int | None = None) -> list[str]:
        """Return the value of a version, by default the newest, in a list that may be empty."""
        matching = [version for version in self.retained(key) if number in (None, version.number)]
        return [version.value for version in matching[-1:] if self.discloses(caller, version)]

    # Authentication

    def has_ended(self, origin: Origin) -> bool:
        """Return whether a static ancestor is missing from the tokens file."""
        return not origin.ancestors <= self.files.tokens.keys()

    def is_valid(self, caller: Caller) -> bool:
        """Return whether a token is accepted."""
        if isinstance(caller, StaticToken):
            return caller in self.files.tokens
        if self.has_ended(caller.origin):
            return False
        if caller.is_revoked or self.now_ms >= caller.expires_ms or not caller.uses_left:
            return False
        return not isinstance(caller.parent, Token) or self.is_valid(caller.parent)

    # Authorization

    def rules(self, roles: Roles) -> list[Rule]:
        """Return the rules of some roles. Denying `delete` denies `destroy` too."""
        policies = BUILT_IN_POLICIES | self.files.policies | self.stored_policies
        rules = [rule for role in roles for rule in policies.get(role, [])]
        denials = [rule for rule in rules if rule.verb == "delete" and not rule.allows]
        return rules + [rule._replace(verb="destroy") for rule in denials]

    def roles(self, caller: Caller) -> Roles:
        """Return a valid token's own roles."""
        return caller.roles if isinstance(caller, Token) else self.files.tokens[caller]

    def inheritance(self, caller: Caller) -> Origin:
        """Return what a credential inherits from the token that creates it."""
        own = Origin(frozenset([self.roles(caller)]))
        if isinstance(caller, StaticToken):
            return own | Origin(ancestors=frozenset([caller]))
        inherited = (
            self.inheritance(caller.parent) if isinstance(caller.parent, Token) else Origin()
        )
        return own | caller.origin | inherited

    def current_roles(self, tokens: frozenset[StaticToken]) -> frozenset[Roles]:
        """Return the roles of some static tokens. A removed one has none."""
        return frozenset(self.files.tokens.get(token, Roles()) for token in tokens)

    def limits(self, caller: Caller) -> list[list[Rule]]:
        """Return the rules of each set of roles that must allow a request."""
        inheritance = self.inheritance(caller)
        return list(
            map(self.rules, inheritance.role_sets | self.current_roles(inheritance.ancestors))
        )

    def allows(self, caller: Caller, verb: str, key: str) -> bool:
        """Return whether a valid token may apply a verb to a key."""
        return all(decide(rules, verb, key) for rules in self.limits(caller))

    def covers(self, caller: Caller, roles: Roles) -> bool:
        """Return whether a token has every permission that some roles grant."""
        rules, limits = self.rules(roles), self.limits(caller)
        granted = [(verb, key) for verb in VERBS for key in self.keys if decide(rules, verb, key)]
        return all(decide(limit, verb, key) for verb, key in granted for limit in limits)

    def may_delegate(self, caller: Caller, roles: Roles) -> bool:
        """Return whether a token may pass roles on to another credential."""
        return (
            (isinstance(caller, StaticToken) or caller.uses_left == inf)
            and (roles == self.roles(caller) or self.covers(caller, roles))
            and len(self.inheritance(caller).role_sets) <= MAX_CREATOR_ROLE_SETS
        )

    # Tokens

    def may_create_child(self, caller: Caller, roles: Roles) -> bool:
        """Return whether a token may create a child, which only an explicit denial forbids."""
        decisions = [decide(rules, "admin", "tokens") for rules in self.limits(caller)]
        return False not in decisions and self.may_delegate(caller, roles)

    def create_child(self, caller: Caller, roles: Roles, ttl_ms: float, uses: float) -> Token:
        """Create a token. It always expires unless its creator has `admin` on `tokens`."""
        is_privileged = self.allows(caller, "admin", "tokens")
        if not is_privileged and (isinstance(caller, StaticToken) or caller.expires_ms == inf):
            ttl_ms = min(ttl_ms, UNPRIVILEGED_TTL_MS)
        if isinstance(caller, StaticToken):
            token = Token(roles, caller.name, self.inheritance(caller), self.now_ms + ttl_ms)
        else:
            token = Token(roles, caller, Origin(), min(self.now_ms + ttl_ms, caller.expires_ms))
        token.uses_left, token.is_privileged = uses, is_privileged
        self.tokens.append(token)
        return token

    def may_revoke(self, caller: Caller, token: Token) -> bool:
        """Return whether a token may revoke another. An ordinary token may revoke its children."""
        is_parent = token.parent == (caller.name if isinstance(caller, StaticToken) else caller)
        return (is_parent and not token.is_privileged) or self.allows(caller, "admin", "tokens")

    def revoke_children(self, parent: AppRole | JwtRole | str) -> None:
        """Revoke the children of an AppRole, a JWT role or a static token, with descendants."""
        for token in self.tokens:
            token.is_revoked |= token.parent == parent

    # AppRoles

    def may_manage(self, caller: Caller, name: str, roles: Roles) -> bool:
        """Return whether a token may write an AppRole with these roles, or issue its secret IDs."""
        return self.allows(caller, "admin", f"approles/{name}") and self.may_delegate(caller, roles)

    def put_approle(self, caller: Caller, name: str, roles: Roles) -> None:
        """Create or change an AppRole. A change affects only later logins."""
        approle = self.approles.setdefault(name, AppRole(name, roles, Origin()))
        approle.roles, approle.origin = roles, self.inheritance(caller)

    def delete_approle(self, name: str) -> None:
        """Remove an AppRole with its secret IDs and tokens."""
        approle = self.approles.pop(name)
        approle.exists = False
        self.revoke_children(approle)

    def is_stored(self, secret_id: SecretId) -> bool:
        """Return whether a secret ID still exists. It may have ended."""
        is_live = secret_id.uses_left > 0 and self.now_ms < secret_id.expires_ms
        return is_live and secret_id.approle.exists

    def may_log_in(self, secret_id: SecretId) -> bool:
        """Return whether a secret ID is accepted."""
        origin = secret_id.approle.origin | secret_id.origin
        return self.is_stored(secret_id) and not self.has_ended(origin)

    def log_in(self, secret_id: SecretId, ttl_ms: int) -> Token:
        """Create a token that both the AppRole's creator and the secret ID's issuer limit."""
        secret_id.uses_left -= 1
        approle = secret_id.approle
        origin = approle.origin | secret_id.origin
        self.tokens.append(Token(approle.roles, approle, origin, self.now_ms + ttl_ms))
        return self.tokens[-1]

    # JWT login

    def sees_mount(self, caller: Caller, mount: Mount) -> bool:
        """Return whether a token may enable mounts, or may administer any part of this one."""
        keys = [key for key in self.keys if key.startswith(f"auth/{mount.path}/")]
        return any(self.allows(caller, "admin", key) for key in ("admin", *keys))

    def disable_mount(self, mount: Mount) -> None:
        """Remove a mount with its JWT roles and their tokens."""
        for jwt_role in self.mounts.pop(mount.path).jwt_roles.values():
            self.revoke_children(jwt_role)

    def may_configure(self, caller: Caller, mount: Mount) -> bool:
        """Return whether a token may choose a mount's keys, which give access to all JWT roles."""
        return (
            self.allows(caller, "admin", mount.config_key)
            and self.may_delegate(caller, Roles())
            and all(self.covers(caller, each.roles) for each in mount.jwt_roles.values())
        )

    def configure(self, caller: Caller, mount: Mount, trusted_key: str) -> None:
        """Replace a mount's configuration. This affects only later logins."""
        mount.trusted_key, mount.origin = trusted_key, self.inheritance(caller)

    def may_put_jwt_role(self, caller: Caller, key: str, roles: Roles) -> bool:
        """Return whether a token may write a JWT role that has these roles afterward."""
        return self.allows(caller, "admin", key) and self.may_delegate(caller, roles)

    def put_jwt_role(
        self, caller: Caller, mount: Mount, name: str, roles: Roles, subject: str
    ) -> None:
        """Create or change a JWT role. A change affects only later logins."""
        origin = self.inheritance(caller)
        new = JwtRole(mount.role_key(name), roles, subject, origin)
        jwt_role = mount.jwt_roles.setdefault(name, new)
        jwt_role.roles, jwt_role.subject, jwt_role.origin = roles, subject, origin

    def delete_jwt_role(self, mount: Mount, name: str) -> None:
        """Remove a JWT role with its tokens, if it exists."""
        if name in mount.jwt_roles:
            self.revoke_children(mount.jwt_roles.pop(name))

    def may_log_in_with_jwt(self, mount: Mount, name: str, signing_key: str, subject: str) -> bool:
        """Return whether a JWT role accepts a JWT that is valid in all other respects."""
        is_bound = name in mount.jwt_roles and mount.jwt_roles[name].subject == subject
        is_trusted = is_bound and mount.trusted_key == signing_key
        return is_trusted and not self.has_ended(mount.origin | mount.jwt_roles[name].origin)

    def log_in_with_jwt(self, mount: Mount, name: str, ttl_ms: int) -> Token:
        """Create a token that the writers of both the configuration and the JWT role limit."""
        jwt_role = mount.jwt_roles[name]
        origin = mount.origin | jwt_role.origin
        self.tokens.append(Token(jwt_role.roles, jwt_role, origin, self.now_ms + ttl_ms))
        return self.tokens[-1]

    # Adoption

    def adoptable(self, name: str) -> list[Credential]:
        """Return the credentials that name a static token. Expired tokens are still stored."""
        credentials = [
            *(token for token in self.tokens if not token.is_revoked),
            *self.approles.values(),
            *filter(self.is_stored, self.secret_ids),
            *self.mounts.values(),
            *(each for mount in self.mounts.values() for each in mount.jwt_roles.values()),
        ]
        token = self.files.find_token(name)
        return [each for each in credentials if token in each.origin.ancestors]

    def may_adopt(self, caller: Caller, name: str) -> bool:
        """Return whether a token may adopt. It must be static, and able to create everything."""
        if not (isinstance(caller, StaticToken) and self.allows(caller, "admin", "tokens")):
            return False
        return all(self._could_create(caller, each) for each in self.adoptable(name))

    def _could_create(self, caller: StaticToken, credential: Credential) -> bool:
        match credential:
            case Token():
                return self.covers(caller, credential.roles)
            case AppRole():
                return self.may_manage(caller, credential.name, credential.roles)
            case SecretId():
                return self._could_create(caller, credential.approle)
            case Mount():
                return self.may_configure(caller, credential)
            case JwtRole():
                return self.may_put_jwt_role(caller, credential.key, credential.roles)

    def adopt(self, caller: StaticToken, name: str) -> None:
        """Replace a static ancestor. Its current roles remain a limit, so nothing is gained."""
        old = frozenset([self.files.find_token(name)])
        for each in self.adoptable(name):
            role_sets = each.origin.role_sets | self.current_roles(old)
            each.origin = Origin(role_sets, each.origin.ancestors - old) | self.inheritance(caller)
            if isinstance(each, Token) and each.parent == name:
                each.parent = caller.name
