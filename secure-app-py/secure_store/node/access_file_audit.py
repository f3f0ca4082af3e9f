"""Audit entries for the contents of the tokens file and the policies file.

The files can change while a node is down, so each start lists their whole contents. Secrets and
rules appear only as keyed fingerprints, which can be compared within one node's audit log.
"""

import hmac
from itertools import batched

import msgspec

from secure_store.core.access.lineage import FILE_PREFIX
from secure_store.storage.audit.audit_log import AuditLog
from secure_store.storage.keyring import Keyring
from secure_store.storage.static_access import AccessFiles

MAX_CHANGES_PER_ENTRY = 50


class AccessFileAudit:
    """The writer of the audit actions `tokens_file` and `policies_file`."""

    def __init__(self, files: AccessFiles, audit: AuditLog, keyring: Keyring) -> None:
        self._files = files
        self._audit = audit
        self._fingerprint_key = keyring.derive(b"access file fingerprints")
        # For each action, the last recorded description of each token or role. Empty at startup.
        self._recorded: dict[str, dict[str, str]] = {}

    def record_changes(self) -> None:
        """Append entries for whatever has changed since the last call."""
        tokens = {
            token.name: f"roles={','.join(token.roles)} secret={self._fingerprint(digest)}"
            for digest, token in self._files.tokens.value.by_digest.items()
            if token.name.startswith(FILE_PREFIX)
        }
        roles = {
            role: f"rules={self._fingerprint(msgspec.json.encode(rules))}"
            for role, rules in (self._files.policies.value or {}).items()
        }
        self._record("tokens_file", tokens)
        self._record("policies_file", roles)

    def _fingerprint(self, data: bytes) -> str:
        return hmac.digest(self._fingerprint_key, data, "sha256").hex()[:16]

    def _record(self, action: str, current: dict[str, str]) -> None:
        verb = "added" if action in self._recorded else "loaded"
        previous = self._recorded.get(action, {})
        changes = [f"removed {name}" for name in previous if name not in current]
        changes += [
            f"{'changed' if name in previous else verb} {name} {description}"
            for name, description in current.items()
            if previous.get(name) != description
        ]
        for batch in batched(changes, MAX_CHANGES_PER_ENTRY, strict=False):
            self._audit.append_event(action, "; ".join(batch))
        self._recorded[action] = current
