"""Defaults, limits and choices that both the client and the commands use."""

from typing import Final, Literal

MessageState = Literal["ready", "in_flight", "delayed"]

MIN_IDLE_S: Final = 0.1
DEFAULT_RETRY_DELAY_S: Final = 2
"""With this first delay, the default five attempts outlast an outage of 30 seconds."""
