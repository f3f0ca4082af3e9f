"""The delay before a failed message is retried."""

from typing import Final

DEFAULT_RETRY_DELAY_S: Final = 2
"""With this first delay, the default five attempts outlast an outage of 30 seconds."""
MAX_RETRY_DELAY_S: Final = 3_600
MAX_DOUBLINGS: Final = 64  # Keeps the factor within the range of a float.


def backoff_ms(first_delay_s: float, attempt: int) -> int:
    """Return the delay after a failed attempt. It doubles with each attempt, up to one hour."""
    factor = 2.0 ** min(attempt - 1, MAX_DOUBLINGS)
    return round(min(first_delay_s * factor, MAX_RETRY_DELAY_S) * 1000)
