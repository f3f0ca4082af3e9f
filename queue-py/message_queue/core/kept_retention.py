"""The rule that `--queues_file` and a restore never shorten the retention of an existing queue.

A shorter retention applies immediately to the stored messages. The file or the backup may be older
than the queue's settings, so only an explicit change may remove messages in this way.
"""

from typing import Any

import msgspec

from message_queue.core.operations import Response


class KeptRetention(msgspec.Struct, frozen=True):
    """A queue that has kept its retention, because the requested one is shorter.

    Attributes:
        queue: The name of the queue. Example: "jobs"
        retention_ms: The queue's retention, or null if it has no limit. Example: 3600000
        requested_ms: The retention that was not applied. Example: 60000
    """

    queue: str
    retention_ms: int | None
    requested_ms: int

    def __str__(self) -> str:
        current = "none" if self.retention_ms is None else self.retention_ms
        return (
            f"queue {self.queue} keeps retention_ms {current}, because {self.requested_ms} could "
            "remove messages. To shorten it, use `message-queue configure --retention`"
        )


def find_kept_retention(response: Response, requested_ms: int | None) -> KeptRetention | None:
    """Return the retention that a queue must keep, or None if the requested one applies.

    `response` is the 200 or 404 for a `ShowQueue` with `with_configured`. An empty queue without
    stored settings counts as new, because a restart would forget it.
    """
    stats = msgspec.json.decode(response.body, type=dict[str, Any])
    exists = any(stats.get(name) for name in ("configured", "ready", "in_flight", "delayed"))
    current_ms = stats["settings"]["retention_ms"]
    if exists and requested_ms is not None and (current_ms is None or current_ms > requested_ms):
        return KeptRetention(stats["queue"], current_ms, requested_ms)
    return None
