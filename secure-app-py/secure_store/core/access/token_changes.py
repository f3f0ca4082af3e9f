"""The changes to tokens in a log record. `keyspace/changes.py` has the rules for all changes.

An *accessor* is the public identifier of a token.
"""

import msgspec


class PutToken(msgspec.Struct, frozen=True, array_like=True, tag="token"):
    """Create a token, or replace it after a renewal or an adoption."""

    accessor: str
    token_hash: bytes
    roles: tuple[str, ...]
    name: str
    created_ms: int
    expires_ms: int  # 0 means never.
    uses_left: int  # -1 means unlimited.
    parent: str  # Accessor of the token that created this one, or the name of a static token.
    # The roles of each ancestor token. A request must also be allowed by each of these sets.
    # A token without a stored parent also has its static ancestors here. See `lineage.py`.
    ceilings: tuple[tuple[str, ...], ...] = ()
    renewal_ms: int = 0  # The lifetime that a renewal grants by default. 0 means not renewable.
    max_expires_ms: int = 0  # No renewal extends the token beyond this time. 0 means no limit.
    # The AppRole or ancestor whose quota this token counts toward. It is empty if the token's
    # creator may administer tokens.
    quota_owner: str = ""
    is_periodic: bool = False  # Whether every renewal grants `renewal_ms`, whatever it requests.
    metadata: dict[str, str] = {}  # Set and read through the Vault API.


class RevokeToken(msgspec.Struct, frozen=True, array_like=True, tag="revoke"):
    """Revoke a token and all of its descendants."""

    accessor: str


class UseToken(msgspec.Struct, frozen=True, array_like=True, tag="use"):
    """Update the number of remaining uses of a token."""

    accessor: str
    uses_left: int
