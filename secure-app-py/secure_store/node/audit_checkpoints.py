"""The exchange of audit checkpoints, which are signed MACs of an audit log's latest entry.

This node sends its own checkpoints and stores the peer's as *anchors*, which can later prove that
the peer's log was truncated or rewritten.
"""

import asyncio
import hashlib
import logging
from pathlib import Path

from secure_store.config import Config, ConfigError, valid_name
from secure_store.core.audit import Checkpoint
from secure_store.storage.audit.anchors import AnchorError, AnchorFile
from secure_store.storage.audit.audit_log import AuditLog
from secure_store.storage.keyring import Keyring
from secure_store.transport.link import AuditCheckpoint
from secure_store.vendor.nodekit.system.tasks import start_restarting

log = logging.getLogger(__name__)


class CheckpointExchange:
    """The sender and receiver of signed audit checkpoints. Use it only on the event loop."""

    def __init__(self, config: Config, audit: AuditLog, keyring: Keyring) -> None:
        self._config = config
        self.audit = audit
        self._sent: dict[int, int] = {}  # The last sequence number sent, keyed by the current link.
        self._anchors: AnchorFile | None = None
        self._pending: AuditCheckpoint | None = None
        self._store_task: asyncio.Task[None] | None = None
        self._last_error = ""
        self._public_key = keyring.signer.public_key().public_bytes_raw()

    def next_checkpoint(self, link: int) -> AuditCheckpoint | None:
        """Return a signed checkpoint, or None if the latest one was already sent on `link`."""
        seq = self.audit.seq
        if self._sent.get(link) == seq:
            return None
        self._sent = {link: seq}
        checkpoint = self.audit.signed_checkpoint()
        return AuditCheckpoint(checkpoint, self._public_key.hex())

    def on_checkpoint(self, message: AuditCheckpoint) -> None:
        """Store the peer's checkpoint in the background. A newer one replaces a pending one."""
        name = message.head.node
        try:
            valid_name(name, "the peer's name")  # The name becomes part of a file name.
        except ConfigError as e:
            log.error("%s", e)
            return
        if name == self._config.node_id:
            log.error("the peer uses the same --id as this node: %r", name)
            return
        self._pending = message
        if self._store_task is None or self._store_task.done():
            self._store_task = start_restarting("audit checkpoints", self._store_pending)

    async def _store_pending(self) -> None:
        while (message := self._pending) is not None:
            self._pending = None
            try:
                await asyncio.to_thread(self._store, message)
            except (AnchorError, OSError, ValueError) as e:
                if str(e) != self._last_error:
                    self._last_error = str(e)
                    log.error("cannot store the peer's audit checkpoint: %s", e)
                return
            self._last_error = ""
            await asyncio.sleep(0.1)

    def _store(self, message: AuditCheckpoint) -> None:
        if (
            self._anchors is None
            or self._anchors.peer_id != message.head.node
            # The operator moves the file away after replacing the peer, and may put it back.
            or self._anchors.has_changed()
        ):
            self._anchors = AnchorFile(
                self._config.data_dir / "audit",
                message.head.node,
                bytes.fromhex(message.public_key),
            )
        if message.public_key != self._anchors.public_key.hex():
            raise AnchorError("the signing key differs from the pinned key")
        self._anchors.store(message.head)

    def readiness_warning(self) -> str | None:
        """Return a warning if the peer's latest checkpoint could not be stored."""
        if not self._last_error:
            return None
        return (
            "The peer's audit checkpoints cannot be stored in audit/anchors-*.jsonl. See this "
            "node's log, and move the file elsewhere if it is damaged or the peer was replaced."
        )

    def anchors_path(self) -> Path | None:
        """Return the path of the anchors file, or None before the first checkpoint arrives."""
        return self._anchors.path if self._anchors is not None else None

    @property
    def last_anchor(self) -> Checkpoint | None:
        """The peer's most recently stored checkpoint, if any."""
        return self._anchors.last if self._anchors is not None else None

    async def stop(self) -> None:
        """Cancel the background task."""
        if self._store_task is not None:
            self._store_task.cancel()
            await asyncio.gather(self._store_task, return_exceptions=True)


def derive_log_id(keyring: Keyring) -> str:
    """Derive the identifier of the node's audit log from its public signing key."""
    public_key = keyring.signer.public_key().public_bytes_raw()
    return hashlib.sha256(public_key).hexdigest()[:32]
