"""The choice of the first fencing token after a cluster has lost data."""

import time
from datetime import UTC, datetime

from lock_manager.vendor.nodekit.http.errors import ApiError


def choose_token_floor(last_known_token: int, min_fencing_token: int | None) -> int:
    """Return a number that is higher than every token of a lost cluster (guarantee 13).

    The lost cluster may have issued any number of tokens after `last_known_token`. The result is
    therefore the Unix time in microseconds. No cluster issues a million tokens per second, so its
    counter never overtakes that time, even if it started from an earlier result of this function.

    Adding a fixed margin would be unsafe, because restoring one backup twice would issue the same
    tokens twice. Nothing that survives a disaster records the last token, so every scheme needs an
    outside source such as the wall clock.

    Raises:
        ApiError: Status 409, if the clock is behind the known token and the operator has not given
            a higher `min_fencing_token`.
    """
    now_us = time.time_ns() // 1000
    if min_fencing_token is not None and min_fencing_token > last_known_token:
        return max(now_us, last_known_token + 1, min_fencing_token - 1)
    if now_us <= last_known_token:
        raise clock_error(f"token {last_known_token} is higher than the time in microseconds")
    return now_us


def clock_error(evidence: str) -> ApiError:
    """Return the error for a wall clock that is provably behind."""
    return ApiError(
        409,
        "Clock is behind",
        detail=f"This node's clock shows {current_time().isoformat()}, but {evidence}. "
        "Correct the clock, or set min_fencing_token above every token that was ever issued.",
    )


def current_time() -> datetime:
    """Return the time from the same clock as `choose_token_floor`."""
    return datetime.fromtimestamp(time.time(), UTC)
