"""The SQS and SNS attributes that request a protection that the service does not provide.

Programs and infrastructure code set these attributes by default, so they are accepted with a
warning in the log. An audit must not conclude that messages are encrypted or signed. The attributes
for encryption and signatures are therefore stored under `IGNORED_PREFIX`, and are not reported.
"""

import logging
from collections.abc import Mapping
from typing import Final

log = logging.getLogger(__name__)

IGNORED_PREFIX: Final = "ignored."
UNREPORTED_ATTRIBUTES: Final = ("KmsMasterKeyId", "SignatureVersion", "SqsManagedSseEnabled")
_REASONS: Final[Mapping[str, str]] = {
    "KmsMasterKeyId": "messages are not encrypted",
    "Policy": "only --tokens_file controls access",
    "RedrivePolicy": "a subscription has no dead-letter queue",
    "SignatureVersion": "messages are not signed",
    "SqsManagedSseEnabled": "messages are not encrypted",
}
"""The reason why each attribute has no effect. A queue's own `RedrivePolicy` is not stored as an
attribute, and does take effect.
"""


def storage_key(name: str) -> str:
    """Return the key under which an attribute is stored."""
    return IGNORED_PREFIX + name if name in UNREPORTED_ATTRIBUTES else name


def warn_if_requested(resource: str, changes: Mapping[str, str | None]) -> None:
    """Log a warning for each protection among attributes that are in stored form."""
    for name, reason in _REASONS.items():
        if changes.get(storage_key(name)) not in (None, "", "false"):
            log.warning("%s: the attribute %s has no effect, because %s", resource, name, reason)
