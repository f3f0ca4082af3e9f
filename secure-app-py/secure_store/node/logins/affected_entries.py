"""The AppRoles, JWT roles and mounts that an adoption changes, and the operations that do so."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import msgspec

from secure_store.core.access.lineage import Adoption, RoleSets
from secure_store.core.keyspace.plan import CheckOp, DestroyOp, Op, SetOp
from secure_store.node.key_reader import KeyReader
from secure_store.node.logins import approle_entries, jwt_entries
from secure_store.node.logins.approle_entries import AppRole, StoredSecretId
from secure_store.node.logins.jwt_entries import JwtRole, Mount

# A write stops adding credentials at this number, so that its record does not delay heartbeats.
BATCH_SIZE = 1000


@dataclass(frozen=True, slots=True)
class AffectedEntry:
    """An AppRole with its secret IDs, a JWT role or a JWT mount, which the adoption changes."""

    permission_key: str  # The key on which the caller needs `admin`.
    role_sets: set[tuple[str, ...]]  # The roles that its logins can get.
    inherited: list[RoleSets]  # Its ceilings before the adoption.
    ops: Iterable[Op]
    is_approle: bool = False


def find_jwt_entries(reader: KeyReader, adoption: Adoption, path: str) -> Iterator[AffectedEntry]:
    """Yield the mount at `path` and each of its JWT roles, if the adoption changes them."""
    if (stored := jwt_entries.find_mount(reader, path)) is not None:
        mount, version = stored
        if adoption.applies_to(mount.ceilings):
            yield AffectedEntry(
                jwt_entries.config_path(mount.path),
                jwt_entries.granted_role_sets(reader, mount),
                [mount.ceilings],
                [_adopt_entry(mount.key, mount, version, adoption)],
            )
        for name, role, role_version in jwt_entries.all_roles(reader, mount):
            if adoption.applies_to(role.ceilings):
                yield AffectedEntry(
                    jwt_entries.role_path(mount.path, name),
                    {role.settings.roles},
                    [role.ceilings],
                    [_adopt_entry(mount.roles_prefix + name, role, role_version, adoption)],
                )


def find_approle(reader: KeyReader, adoption: Adoption, name: str) -> AffectedEntry | None:
    """Return an AppRole if the adoption changes it or one of its secret IDs."""
    approle, version = approle_entries.find(reader, name) or (None, 0)
    if approle is None:
        return None
    secret_ids = [
        stored
        for stored in approle_entries.list_secret_ids(reader, approle)
        if adoption.applies_to(stored.secret_id.ceilings)
    ]
    if not (secret_ids or adoption.applies_to(approle.ceilings)):
        return None
    return AffectedEntry(
        f"approles/{name}",
        {approle.settings.roles},
        [approle.ceilings, *(stored.secret_id.ceilings for stored in secret_ids)],
        _approle_ops(approle, version, secret_ids, adoption),
        is_approle=True,
    )


def _adopt_entry(
    key: str, entry: AppRole | JwtRole | Mount, version: int, adoption: Adoption
) -> Op:
    adopted = msgspec.structs.replace(entry, ceilings=adoption.apply(entry.ceilings))
    return SetOp(key, msgspec.json.encode(adopted), version)


def _approle_ops(
    approle: AppRole, version: int, secret_ids: list[StoredSecretId], adoption: Adoption
) -> Iterator[Op]:
    # The AppRole always gets a new version, which makes a concurrent login read both again.
    yield _adopt_entry(approle.key, approle, version, adoption)
    for stored in secret_ids:
        # A key's version number counts its uses, so the key starts again with the remaining uses.
        secret_id = msgspec.structs.replace(
            stored.secret_id,
            ceilings=adoption.apply(stored.secret_id.ceilings),
            max_uses=stored.uses_left or 0,
        )
        yield CheckOp(stored.key, stored.version)
        yield DestroyOp(stored.key, None)
        yield SetOp(stored.key, msgspec.json.encode(secret_id))
