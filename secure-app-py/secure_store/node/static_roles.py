"""The roles with which static tokens limit their descendants, also after a removal.

The last roles of a removed static token are kept in two places, and both apply. The node's own copy
takes effect together with the removal, even while the pair cannot write. The replicated copy covers
a node that never loaded those roles, because it was down, is new or was restored from a backup.

The last roles remain a limit because a removal must not grant anything. The node's own copy is
`static_roles.json`, and the replicated write has the audit action `static_roles`.
"""

import asyncio
import logging
from functools import lru_cache

import msgspec

from secure_store.config import Config
from secure_store.core.access.tokens import FILE_PREFIX, Principal, RoleSets, StaticTokens
from secure_store.core.keyspace.changes import AuditInfo
from secure_store.core.keyspace.internal_keys import REMOVED_TOKENS_KEY
from secure_store.core.keyspace.plan import (
    OperationFailedError,
    OutcomeUnknownError,
    SetOp,
    Write,
    WriteRejectedError,
)
from secure_store.core.replication.admission import can_admit
from secure_store.node.engine import Engine, monotonic_ms, wall_ms
from secure_store.storage.last_roles import LastRoles
from secure_store.storage.view import StoreView

log = logging.getLogger(__name__)

REPLICATION_INTERVAL_S = 0.25


class StaticRoles:
    """The current roles of this node's static tokens, and the last roles of removed ones."""

    def __init__(self, config: Config, view: StoreView, tokens: StaticTokens) -> None:
        self._node_id = config.node_id
        self._view = view
        self._last_roles = LastRoles(config.data_dir)
        self.update(tokens)

    def update(self, tokens: StaticTokens) -> None:
        """Use the latest contents of the tokens file."""
        self._current = tokens.roles
        self._last_roles.update(
            {name: roles for name, roles in tokens.roles.items() if name.startswith(FILE_PREFIX)}
        )

    def role_sets(self, principal: Principal) -> RoleSets:
        """Return the sets of roles that must each allow a request of the principal."""
        if principal.static_digest:
            return (self._current.get(principal.name, ()),)
        role_sets = (principal.roles, *principal.ceilings)
        for name in principal.static_names:
            roles = self._current.get(name)
            role_sets += self._removed_role_sets(name) if roles is None else (roles,)
        return role_sets

    def _removed_role_sets(self, name: str) -> RoleSets:
        replicated = read_removed_tokens(self._view)[1].get(name, ())
        own = self._last_roles.by_name.get(name)
        return replicated if own is None or own in replicated else (*replicated, own)

    async def replicate(self, engine: Engine) -> None:
        """Keep the replicated copy up to date whenever this node is the primary, until canceled."""
        while True:
            await asyncio.sleep(REPLICATION_INTERVAL_S)
            # This write must neither wait for the replica nor make the primary continue alone.
            if can_admit(engine.state, monotonic_ms()):
                await self._replicate_changes(engine)

    async def _replicate_changes(self, engine: Engine) -> None:
        version, stored = read_removed_tokens(self._view)
        # Roles are added to a name's entry, because this node's own copy may be the outdated one.
        names = {*stored, *self._last_roles.by_name} - self._current.keys()
        removed = {name: self._removed_role_sets(name) for name in sorted(names)}
        if removed == stored:
            return
        changed = " ".join(sorted({name for name, _ in removed.items() ^ stored.items()}))
        who = f"node:{self._node_id}"
        info = AuditInfo(
            self._node_id, "static_roles", "", "", "", wall_ms(), who, "", "", changed[:256]
        )
        op = SetOp(REMOVED_TOKENS_KEY, msgspec.json.encode(removed), version)
        try:
            await engine.write(Write((op,), lambda _: b"", audit_info=info))
        except (WriteRejectedError, OutcomeUnknownError, OperationFailedError) as e:
            log.debug("postponing the replication of the roles of removed static tokens: %r", e)


def read_removed_tokens(view: StoreView) -> tuple[int, dict[str, RoleSets]]:
    """Return the version of the replicated copy and its roles by name. Do not change the result."""
    # The value never expires, so the time does not matter.
    version, text = view.read(REMOVED_TOKENS_KEY, None, 0) or (0, b"{}")
    return version, _decode(text)


@lru_cache(maxsize=2)
def _decode(text: bytes) -> dict[str, RoleSets]:
    return msgspec.json.decode(text, type=dict[str, RoleSets])
