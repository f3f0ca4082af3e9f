"""The AppRoles and their secret IDs, as they are stored under internal keys.

An AppRole has a *role ID*, which identifies it like a user name, and any number of *secret IDs*,
which are its passwords. Both appear in key names only as keyed hashes.
"""

from dataclasses import dataclass

import msgspec

from secure_store.core.access.lineage import RoleSets, role_names
from secure_store.core.access.token_quotas import APPROLE_PREFIX
from secure_store.core.access.tokens import inherited_principal
from secure_store.core.internal_keys import APPROLES_PREFIX, SECRET_IDS_PREFIX
from secure_store.node.authorizer import Authorizer
from secure_store.node.key_reader import KeyReader
from secure_store.node.logins.token_settings import TokenSettings


class AppRoleSettings(TokenSettings, frozen=True, kw_only=True):
    """The settings of an AppRole. 0 selects the default, or no limit."""

    secret_id_ttl_ms: int = 0
    secret_id_uses: int = 0
    # Whether `token_policies` named `default`, which `roles` usually omits. This has no effect.
    # Vault's API reads the name back, because Terraform would try to add it in every plan.
    names_default_policy: bool = False


class AppRole(msgspec.Struct, frozen=True):
    """A stored AppRole."""

    name: str
    # Random and constant. It ties secret IDs to this AppRole, and not to a later one of that name.
    uid: str
    role_id: str
    settings: AppRoleSettings
    ceilings: RoleSets

    @property
    def key(self) -> str:
        """The internal key of the AppRole."""
        return APPROLES_PREFIX + self.name

    @property
    def secret_ids_prefix(self) -> str:
        """The prefix of the internal keys of the AppRole's secret IDs."""
        return f"{SECRET_IDS_PREFIX}{self.uid}/"

    @property
    def principal_name(self) -> str:
        """The parent of the AppRole's tokens, and its name in the audit log."""
        return APPROLE_PREFIX + self.name

    def secret_id_keys(self, reader: KeyReader) -> list[str]:
        """Return the internal keys of the AppRole's secret IDs."""
        return [key for key, _ in reader.view.scan(self.secret_ids_prefix, "")]


class SecretId(msgspec.Struct, frozen=True):
    """The stored properties of a secret ID. 0 means no limit."""

    accessor: str
    created_ms: int
    expires_ms: int
    max_uses: int
    ceilings: RoleSets
    metadata: dict[str, str]


@dataclass(frozen=True, slots=True)
class StoredSecretId:
    """A secret ID with its internal key and that key's version. See `plan.ConsumeOp`."""

    key: str
    version: int
    secret_id: SecretId

    @property
    def uses_left(self) -> int | None:
        """The number of remaining logins, or None if there is no limit."""
        return self.secret_id.max_uses - self.version + 1 if self.secret_id.max_uses else None

    def has_expired(self, now_ms: int) -> bool:
        """Return whether the secret ID's lifetime is over."""
        return 0 < self.secret_id.expires_ms <= now_ms


def all_names(reader: KeyReader) -> list[str]:
    """Return the names of all AppRoles."""
    return reader.entry_names(APPROLES_PREFIX)


def find(reader: KeyReader, name: str) -> tuple[AppRole, int] | None:
    """Return an AppRole and the version of its key, or None."""
    return reader.read_entry(APPROLES_PREFIX + name, AppRole)


def list_secret_ids(reader: KeyReader, approle: AppRole) -> list[StoredSecretId]:
    """Return the AppRole's secret IDs that have not expired."""
    now_ms = reader.clock.now_ms()
    return [each for each in all_secret_ids(reader, approle) if not each.has_expired(now_ms)]


def required_roles(reader: KeyReader, authorizer: Authorizer, approle: AppRole) -> list[str]:
    """Return the roles of the AppRole's logins, and the inherited roles that limit them."""
    ceilings = set(approle.ceilings)
    for stored in list_secret_ids(reader, approle):
        ceilings.update(stored.secret_id.ceilings)
    login = inherited_principal(approle.settings.roles, tuple(ceilings))
    return role_names(authorizer.role_sets(login))


def all_secret_ids(reader: KeyReader, approle: AppRole) -> list[StoredSecretId]:
    """Return the AppRole's secret IDs, including the expired ones."""
    keys = approle.secret_id_keys(reader)
    return [stored for key in keys if (stored := read_secret_id(reader, key)) is not None]


def read_secret_id(reader: KeyReader, key: str) -> StoredSecretId | None:
    """Return the secret ID under an internal key, or None."""
    stored = reader.read_entry(key, SecretId)
    return None if stored is None else StoredSecretId(key, stored[1], stored[0])
