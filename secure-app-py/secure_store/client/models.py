"""Result types returned by the client."""

from __future__ import annotations

from typing import Any

import msgspec


class Entry(msgspec.Struct, frozen=True):
    """A value and its version."""

    value: Any
    version: int


class Written(msgspec.Struct, frozen=True):
    """A decided write. `degraded`: it is on one disk only, because the replica is away."""

    version: int | None
    degraded: bool


class Change(msgspec.Struct, frozen=True):
    """One event of a watch. `kind`: set, delete, undelete, destroy, or lost (some were missed:
    read again what matters)."""

    kind: str
    key: str = ""
    version: int = 0
    value: Any = None
    id: str = ""


class NewToken(msgspec.Struct, frozen=True):
    """A token that was made; this is the only time that it is shown."""

    token: str
    accessor: str
    expires_ms: int | None = None

    def __repr__(self) -> str:
        return f"NewToken(accessor={self.accessor!r})"
