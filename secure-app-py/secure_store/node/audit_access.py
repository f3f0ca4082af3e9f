"""Read access to the audit log, and the form in which the log names keys."""

import asyncio
import hmac

from secure_store.config import Config
from secure_store.storage.audit.audit_files import read_entries, search_entries
from secure_store.storage.audit.audit_log import AuditLog
from secure_store.storage.keyring import Keyring

MAX_SEARCHED_ENTRIES = 10_000  # Limit on the audit entries that one search examines.


class AuditAccess:
    """The reader of this node's audit log."""

    def __init__(self, config: Config, audit: AuditLog, keyring: Keyring) -> None:
        self._hmac_keys = config.audit_keys == "hmac"
        self._audit = audit
        self._keyring = keyring

    def audit_key(self, key: str) -> str:
        """Return a key's name as the audit log records it: in plaintext or as an HMAC."""
        if not self._hmac_keys or not key:
            return key
        digest = hmac.digest(self._keyring.audit_mac_key, b"key\0" + key.encode(), "sha256")
        return "hmac:" + digest.hex()[:32]

    async def entries(self, after_seq: int, limit: int) -> list[bytes]:
        """Return up to `limit` raw audit lines after entry `after_seq`."""
        return await asyncio.to_thread(read_entries, self._audit.readable_path, after_seq, limit)

    async def search(self, text: str, before: int, limit: int) -> tuple[list[bytes], int | None]:
        """Search the audit log backward from entry `before`, or from the end if that is 0.

        Returns:
            The matching lines, and the value of `before` for the next page or None.
        """
        before = before or self._audit.seq + 1
        return await asyncio.to_thread(
            search_entries, self._audit.readable_path, text, before, limit, MAX_SEARCHED_ENTRIES
        )
