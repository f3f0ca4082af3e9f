"""The translation of a node's flags into the settings of its core."""

from __future__ import annotations

from msgspec.structs import replace

from mesi_cache.config import Config
from mesi_cache.core.settings import Settings

CLASSROOM_RESEND_MS = 3_000  # Longer than any round trip.
CLASSROOM_CALL_TIMEOUT_MS = 12_000  # Longer than any lease.
MIN_MEMBER_LEASE_MS = 1_000  # A shorter one would turn ordinary pauses into failovers.
ISOLATION_SHARE = 0.6  # The part of a member lease after which an isolated node fails its calls.


def core_settings(
    config: Config, me: str, copies: int, replacement_ms: int, last_write_us: int
) -> Settings:
    """Return the settings of the core.

    Args:
        config: The node's configuration.
        me: This member's name.
        copies: The number of copies that is stored in the data directory.
        replacement_ms: How long calls should wait for stopped members to be replaced, or 0.
        last_write_us: See `Settings`.
    """
    member_lease_ms = max(config.lease_ms, MIN_MEMBER_LEASE_MS)
    settings = Settings(
        me,
        config.capacity,
        config.lease_ms,
        policy=config.policy,
        capacity_bytes=config.capacity_bytes,
        copies=copies,
        member_lease_ms=member_lease_ms,
        isolation_ms=max(int(ISOLATION_SHARE * member_lease_ms), replacement_ms),
        is_durable=config.store != "memory" and config.write_policy != "back_unsafe",
        syncs_writes=config.fsync == "always" or config.write_policy == "through",
        last_write_us=last_write_us,
    )
    if config.classroom:
        settings = replace(
            settings, resend_ms=CLASSROOM_RESEND_MS, call_timeout_ms=CLASSROOM_CALL_TIMEOUT_MS
        )
    return settings
