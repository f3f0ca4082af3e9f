"""The clock for leases, which is monotonic and keeps running while the machine is suspended."""

from mesi_cache.vendor.nodekit.system.clock import seconds

__all__ = ["now_ms", "seconds"]


def now_ms() -> float:
    """Return the time in milliseconds since an arbitrary point in the past."""
    return seconds() * 1000
