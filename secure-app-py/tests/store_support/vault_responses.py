"""The comparison of a real Vault's responses with the store's."""

import re
from collections.abc import Iterator
from typing import Any

# Times and lifetimes depend on when each server received the call.
TIMESTAMP = re.compile(r"2\d{3}-\d\d-\d\dT[\d:.]+(Z|[+-][\d:]+)")
SECONDS_FIELDS = ("ttl", "lease_duration")
IGNORED_FIELDS = {
    *("request_id", "creation_time", "server_time_utc"),  # These are unique to each response.
    *("warnings", "mount_type", "display_name", "description", "entity_id"),
    # The store does not record these.
    *("created_by", "deleted_by", "last_updated_by", "last_renewal", "last_renewal_time"),
    "alias_metadata",
}


def normalize_fields(value: Any, name: str = "") -> Any:
    """Remove the differences that any response may have."""
    match value:
        case dict():
            return {k: normalize_fields(v, k) for k, v in value.items() if k not in IGNORED_FIELDS}
        case list() if name in ("policies", "token_policies", "keys"):
            return sorted(item for item in value if item != "default")
        case str() if TIMESTAMP.fullmatch(value):
            return "a time"
        case int() if name in SECONDS_FIELDS:
            return round(value / 600)
    return value


def differences(path: str, expected: Any, actual: Any) -> Iterator[str]:
    """Describe each field in which the store's response differs from Vault's."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        for name in sorted(expected.keys() | actual.keys()):
            yield from differences(
                f"{path}.{name}", expected.get(name, "absent"), actual.get(name, "absent")
            )
    elif expected != actual:
        yield f"{path}: Vault has {expected!r}, the store has {actual!r}"
