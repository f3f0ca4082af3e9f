"""The digests with which the two nodes compare their tokens files and policies files."""

from __future__ import annotations

from secure_store.storage.static_access import AccessFiles
from secure_store.vendor.nodekit.formats.digests import digest_entries


class AccessDigests:
    """The digests of the loaded contents. Files that mean the same have the same digest."""

    def __init__(self, files: AccessFiles) -> None:
        self._files = files
        self._contents: object = None  # The contents from which `_digests` was computed.
        self._digests: dict[str, bytes] = {}

    def current(self) -> dict[str, bytes]:
        """Return the digest of each file."""
        tokens, policies = contents = self._files.tokens.value, self._files.policies.value
        if contents != self._contents:
            token_entries = (
                (digest, token.name, set(token.roles)) for digest, token in tokens.by_digest.items()
            )
            role_entries = (
                (
                    role,
                    digest_entries(
                        (rule.pattern, verb, rule.effect) for rule in rules for verb in rule.verbs
                    ),
                )
                for role, rules in (policies or {}).items()
            )
            self._contents = contents
            self._digests = {
                "tokens": digest_entries(token_entries),
                "policies": b"" if policies is None else digest_entries(role_entries),
            }
        return self._digests
