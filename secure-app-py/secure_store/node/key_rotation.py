"""Rotation of the data key and the master key while the node is running.

An old data key stays in the keyring if a quarantined copy or a corrupt row needs it. The token key
and the audit keys are not rotated.
"""

import asyncio
from collections.abc import Callable

from secure_store.config import Config, ConfigError
from secure_store.node.engine import Engine
from secure_store.node.results import (
    RotationRejectedError,
)
from secure_store.storage.keyring import Keyring, replace_master
from secure_store.storage.writer.reencryption import ReencryptionJob
from secure_store.vendor.nodekit.observability.request_log import log_limit

MAX_DATA_KEYS = 16


class KeyRotation:
    """The rotation of the encryption keys, and the re-encryption that follows it.

    Attributes:
        is_reencrypting: Whether rows are still being re-encrypted with the newest data key.
    """

    def __init__(
        self,
        config: Config,
        keyring: Keyring,
        engine: Engine,
        report_event: Callable[[str, str], None],
    ) -> None:
        self._config = config
        self._keyring = keyring
        self._engine = engine
        self._report_event = report_event
        self._rotation_task: asyncio.Task[int] | None = None
        self.is_reencrypting = False

    async def rotate(self, *, master: bool) -> int:
        """Rotate the data key, and optionally the master key. Return the new data key's ID.

        Existing rows are re-encrypted in the background.

        Raises:
            RotationRejectedError: The keys cannot be rotated now.
        """
        if len(self._keyring.key_ids) >= MAX_DATA_KEYS:
            log_limit(f"refused a rotation, because {MAX_DATA_KEYS} data keys are still in use")
            raise RotationRejectedError(
                f"{MAX_DATA_KEYS} data keys are still in use: run {self._config.doctor_command()}"
            )
        if self._rotation_task is not None and not self._rotation_task.done():
            raise RotationRejectedError("another rotation is in progress")
        self._rotation_task = asyncio.create_task(self._rotate(master=master), name="rotation")
        return await asyncio.shield(self._rotation_task)  # Finish even if the client disconnects.

    async def _rotate(self, *, master: bool) -> int:
        path = self._config.master_key_path
        try:
            if master:
                key_id = await asyncio.to_thread(replace_master, self._keyring, path)
            else:
                key_id = await asyncio.to_thread(self._keyring.rotate)
        except (OSError, ConfigError) as e:
            raise RotationRejectedError(str(e)) from None
        if master:
            self._report_event("master_key", f"the keyring is wrapped by the new {path}")
        self._report_event("data_key", f"data key {key_id} is in use")
        self.start_reencryption()
        return key_id

    def start_reencryption(self) -> None:
        """Re-encrypt all rows with the newest data key, if the keyring has older ones."""
        if len(self._keyring.key_ids) == 1:
            return
        job = ReencryptionJob(self._keyring.active_key)
        loop = asyncio.get_running_loop()

        def on_done() -> None:
            """Retire the old keys. This runs on the writer thread."""
            reason_to_keep = job.retire(self._keyring, self._config.data_dir)
            loop.call_soon_threadsafe(self._on_reencrypted, job, reason_to_keep)

        self.is_reencrypting = True
        self._engine.writer.start_job(job.run_batch, on_done)

    def _on_reencrypted(self, job: ReencryptionJob, reason_to_keep: str) -> None:
        if job.target == self._keyring.active_key:
            self.is_reencrypting = False
        if job.corrupt_rows:
            reason_to_keep += f": run {self._config.doctor_command()}"
        # Released audit text. "Resealed" means re-encrypted.
        details = f"{job.reencrypted_rows} rows came under data key {job.target}"
        self._report_event(
            "resealed",
            f"{details}; older keys are kept: {reason_to_keep}" if reason_to_keep else details,
        )
