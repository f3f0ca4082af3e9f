"""The mounts and JWT roles, as they are stored under internal keys.

A Kubernetes mount has the same entries as a JWT mount. Its roles bind the claims that name a pod's
namespace and service account.
"""

from collections.abc import Iterator
from typing import Literal

import msgspec

from secure_store.core.access.claims import BoundClaims
from secure_store.core.access.lineage import RoleSets
from secure_store.core.access.token_quotas import JWT_PREFIX
from secure_store.core.internal_keys import JWT_MOUNTS_PREFIX, JWT_ROLES_PREFIX
from secure_store.node.key_reader import KeyReader
from secure_store.node.logins.issuer_keys import PublicKey
from secure_store.node.logins.token_settings import TokenSettings
from secure_store.vendor.nodekit.client.redaction import Redacted

type MountType = Literal["jwt", "kubernetes"]


class IssuerConfig(Redacted, msgspec.Struct, frozen=True, kw_only=True):
    """The issuer that a mount trusts. Of the three sources of keys, the first one set applies."""

    pem_keys: tuple[str, ...] = ()
    jwks_url: str = ""
    discovery_url: str = ""
    ca_pem: str = ""  # Empty means the system's certificate authorities.
    bearer_token: str = ""  # Kubernetes serves its keys only to authenticated clients.
    bound_issuer: str = ""  # Empty means the discovered issuer, or any issuer without discovery.
    algorithms: tuple[str, ...] = ()  # Empty means all of `issuer_keys.ALGORITHMS`.
    default_role: str = ""
    # The request's fields without its secret. They are read back, so that tools see no drift.
    fields: dict[str, object] = {}

    _secret_fields = ("bearer_token",)


class KeySet(msgspec.Struct, frozen=True):
    """The last known keys of an issuer."""

    keys: tuple[PublicKey, ...] = ()
    issuer: str = ""  # The issuer's name in its discovery document, or empty without discovery.


class Mount(msgspec.Struct, frozen=True):
    """A JWT or Kubernetes login method."""

    path: str  # The part after `auth/`. It may have several segments.
    # Random and constant. It ties JWT roles to this mount, and not to a later one at that path.
    uid: str
    type: MountType
    description: str
    config: IssuerConfig | None = None  # None until the mount is configured.
    key_set: KeySet = KeySet()
    ceilings: RoleSets = ()  # From the token that has written `config`.
    # Tuned settings that have no effect. They are read back, so that tools see no drift.
    inert_settings: dict[str, object] = {}

    @property
    def key(self) -> str:
        """The internal key of the mount."""
        return JWT_MOUNTS_PREFIX + self.path

    @property
    def roles_prefix(self) -> str:
        """The prefix of the internal keys of the mount's JWT roles."""
        return f"{JWT_ROLES_PREFIX}{self.uid}/"

    def principal_name(self, role_name: str) -> str:
        """Return the parent of a JWT role's tokens, which is also its name in the audit log."""
        return f"{JWT_PREFIX}{self.path}/{role_name}"


class RoleSettings(TokenSettings, frozen=True, kw_only=True):
    """The settings of a JWT role. `core/access/claims.py` describes the names of claims."""

    audiences: tuple[str, ...] = ()  # The JWT must name one of them.
    subject: str = ""  # Empty means any subject.
    bound_claims: BoundClaims = msgspec.field(default_factory=dict)
    uses_globs: bool = False  # Whether `*` is a wildcard in `bound_claims`.
    user_claim: str = ""  # The claim after which a token is named.
    is_user_claim_pointer: bool = False
    # From a claim to its name in the token's metadata.
    claim_mappings: dict[str, str] = msgspec.field(default_factory=dict)
    leeway_ms: int = 0  # The tolerated clock skew. 0 selects the default, and less than 0 none.
    token_explicit_max_ttl_ms: int = 0  # Unlike `token_max_ttl_ms`, this limits periodic tokens.
    # Fields that have no effect. They are read back, so that tools see no drift.
    inert_fields: dict[str, object] = msgspec.field(default_factory=dict)

    def max_lifetime_ms(self) -> int | None:
        """Return a token's longest lifetime including renewals, or None if there is no limit."""
        limits_ms = super().max_lifetime_ms(), self.token_explicit_max_ttl_ms
        return min(filter(None, limits_ms), default=None)


class JwtRole(msgspec.Struct, frozen=True):
    """A JWT role. Its name is the last segment of its internal key."""

    settings: RoleSettings
    ceilings: RoleSets  # From the token that has written `settings`.


def config_path(path: str) -> str:
    """Return the key on which a caller needs `admin` to manage a mount's configuration."""
    return f"auth/{path}/config"


def role_path(path: str, name: str) -> str:
    """Return the key on which a caller needs `admin` to manage a JWT role."""
    return f"auth/{path}/role/{name}"


def mount_paths(reader: KeyReader) -> list[str]:
    """Return the paths of all mounts."""
    return reader.entry_names(JWT_MOUNTS_PREFIX)


def find_mount(reader: KeyReader, path: str) -> tuple[Mount, int] | None:
    """Return a mount and the version of its key, or None."""
    return reader.read_entry(JWT_MOUNTS_PREFIX + path, Mount)


def all_mounts(reader: KeyReader) -> list[Mount]:
    """Return all mounts."""
    return [stored[0] for path in mount_paths(reader) if (stored := find_mount(reader, path))]


def find_role(reader: KeyReader, mount: Mount, name: str) -> tuple[JwtRole, int] | None:
    """Return a JWT role and the version of its key, or None."""
    return reader.read_entry(mount.roles_prefix + name, JwtRole)


def all_roles(reader: KeyReader, mount: Mount) -> Iterator[tuple[str, JwtRole, int]]:
    """Yield the name, the entry and the version of each of a mount's JWT roles."""
    for name in reader.entry_names(mount.roles_prefix):
        if (stored := find_role(reader, mount, name)) is not None:  # The caller may have waited.
            yield name, *stored


def granted_role_sets(reader: KeyReader, mount: Mount) -> set[tuple[str, ...]]:
    """Return each set of roles that a login at this mount can get."""
    return {role.settings.roles for _, role, _ in all_roles(reader, mount)}


def combined_ceilings(mount: Mount, role: JwtRole) -> RoleSets:
    """Return the ceilings of a token from a login."""
    return tuple(dict.fromkeys((*mount.ceilings, *role.ceilings)))
