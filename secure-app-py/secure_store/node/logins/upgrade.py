"""The migration that adds static IDs to the credentials of releases up to 0.8.0.

Those credentials have only the names of their static ancestors, so a new token with the same name
would revive them. The primary binds each name to the token that has it now. If no token has it, the
credential gets an ID that no token can have. See `core/access/lineage.py`.

A primary of such a release may have run since the last pass, so each start and each epoch has one.
"""

import asyncio
import logging
from itertools import batched

from secure_store.clock import monotonic_ms, wall_ms
from secure_store.core.access.lineage import Adoption, compute_static_id, static_name
from secure_store.core.keyspace.changes import AuditInfo
from secure_store.core.keyspace.plan import (
    AdoptOp,
    Op,
    OperationFailedError,
    OutcomeUnknownError,
    Write,
    WriteRejectedError,
)
from secure_store.core.replication.admission import can_admit
from secure_store.node.authenticator import Authenticator
from secure_store.node.engine import Engine
from secure_store.node.key_reader import KeyReader
from secure_store.node.logins import approle_entries, jwt_entries
from secure_store.node.logins.affected_entries import BATCH_SIZE, find_approle, find_jwt_entries
from secure_store.vendor.nodekit.system.polling import next_poll_s

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 0.25


async def upgrade_credentials(
    engine: Engine, reader: KeyReader, authenticator: Authenticator
) -> None:
    """Run the migration whenever this node has become the primary, until canceled."""
    state, finished_epoch = engine.state, 0
    while True:
        await asyncio.sleep(next_poll_s(CHECK_INTERVAL_S))
        epoch = state.desired.epoch
        # The writes must neither wait for the replica nor make the primary continue alone.
        if epoch == finished_epoch or not can_admit(state, monotonic_ms()):
            continue
        try:
            # A credential that is created during a pass can inherit a name without an ID.
            while await _run_pass(engine, reader, authenticator):
                pass
        except (WriteRejectedError, OutcomeUnknownError, OperationFailedError) as e:
            log.debug("postponing the upgrade of the credentials: %r", e)
        else:
            finished_epoch = epoch


async def _run_pass(engine: Engine, reader: KeyReader, authenticator: Authenticator) -> bool:
    """Add the missing IDs, and return whether there were any."""
    current_ids, has_written = authenticator.static_tokens.ids, False

    def add_fingerprint(static_id: str) -> str:
        if static_id != static_name(static_id):
            return static_id
        return current_ids.get(static_id) or compute_static_id(static_id, b"")

    async def write(*ops: Op) -> None:
        nonlocal has_written
        if ops:
            info = AuditInfo.for_node(engine.state.node_id, "upgrade_credentials", wall_ms())
            await engine.write(Write(ops, audit_info=info))
            has_written = True
        await asyncio.sleep(0)  # A long scan must not delay the heartbeats.

    adoption = Adoption(add_fingerprint)
    for name in approle_entries.all_names(reader):
        approle = find_approle(reader, adoption, name)
        await write(*approle.ops if approle else ())
    for path in jwt_entries.mount_paths(reader):
        for entry in find_jwt_entries(reader, adoption, path):
            await write(*entry.ops)
    for batch in batched(list(reader.view.tokens.by_accessor.values()), BATCH_SIZE, strict=False):
        await write(*(AdoptOp(t.accessor, adoption) for t in batch if adoption.applies_to_token(t)))
    return has_written
