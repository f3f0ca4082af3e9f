"""Result types returned by the client."""

from typing import Any

import msgspec

from secure_store.vendor.nodekit.client.redaction import Redacted


class Entry(Redacted, msgspec.Struct, frozen=True):
    """A value read from the store.

    Attributes:
        value: The decoded JSON value. `repr` omits it.
        version: The version number of the value.
        stale: True if the primary was unavailable, so that a newer version may exist.
    """

    value: Any
    version: int
    stale: bool = False


class Written(msgspec.Struct, frozen=True):
    """The result of a successful write.

    Attributes:
        version: The affected version of the key, or None if the write has none.
        degraded: True if only the primary has stored the write, because the replica is unreachable.
        warnings: Messages for the operator, from `put_policy`, `delete_policy` and `revoke_token`.
    """

    version: int | None
    degraded: bool
    warnings: tuple[str, ...] = ()


class Change(Redacted, msgspec.Struct, frozen=True):
    """An event from `SecureClient.watch`.

    Attributes:
        kind: One of `set`, `delete`, `undelete`, `destroy` and `lost`. After `lost`, some changes
            were missed, so read the keys that you depend on again.
        key: The key that changed. A `lost` event has a key if it concerns only that key, because
            the new version was no longer readable.
        version: The affected version.
        value: The new value, for `set`. `repr` omits it.
        id: The position to pass as `last_id` to resume. Only a write's last event has one.
    """

    kind: str
    key: str = ""
    version: int = 0
    value: Any = None
    id: str = ""


class NewToken(Redacted, msgspec.Struct, frozen=True):
    """A newly created token.

    Attributes:
        token: The secret. It cannot be retrieved again, and `repr` omits it.
        accessor: The public identifier, used to list and revoke the token.
        expires_ms: The expiry time in UTC milliseconds, or None if the token never expires.
        undefined_roles: The token's roles that have no policy, and therefore grant nothing.
    """

    token: str
    accessor: str
    expires_ms: int | None = None
    undefined_roles: tuple[str, ...] = ()

    _secret_fields = ("token",)


class Adopted(msgspec.Struct, frozen=True):
    """The result of `SecureClient.adopt_tokens`.

    Attributes:
        tokens: The number of adopted tokens, without their descendants.
        approles: The number of AppRoles that were adopted or had secret IDs adopted.
        degraded: Whether the replica has not applied the adoption yet.
        limited_by: The roles that limit the adopted credentials, and so must remain defined.
        jwt_entries: The number of adopted JWT roles and mounts.
    """

    tokens: int
    approles: int
    degraded: bool
    limited_by: tuple[str, ...] = ()
    jwt_entries: int = 0


class NewSecretId(Redacted, msgspec.Struct, frozen=True):
    """The credentials with which a machine can log in.

    Attributes:
        role_id: The identifier of the AppRole.
        secret_id: The secret. It cannot be retrieved again, and `repr` omits it.
        accessor: The public identifier, used to list and destroy the secret ID.
        expires_ms: The expiry time in UTC milliseconds, or None if the secret ID never expires.
        uses_left: The number of logins that it allows, or None if there is no limit.
    """

    role_id: str
    secret_id: str
    accessor: str
    expires_ms: int | None = None
    uses_left: int | None = None

    _secret_fields = ("role_id", "secret_id")
