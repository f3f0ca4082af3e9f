"""The readers of formats that only earlier releases wrote.

The data of every release must stay readable. `tests/fixtures/FORMATS.md` lists the fixtures. These
formats have their readers here:

* `ring.json` as a bare array, up to 0.3.0: `decode_bare_ring`.
* Snapshots with only the cluster time, in 0.1.0: `restore_clock`.
* `log/end` without the segment's CRC, in the commits before 0.4.0: `END_WITHOUT_CRC`.

The other formats are part of the replicated state, or are absent fields and files. Their rules
stay with the code that uses them:

* Clock records without a wall clock, in 0.1.0: `estimate_downtime_ms` in
  `core/replication/clock.py` counts no downtime.
* Epochs without a tag, up to 0.2.0: `core/delivery/epoch_tags.py` uses the tag 0.
* A `DedupeMark` for each message of a batch, up to 0.2.0: `core/delivery/machine.py` restores them
  like the mark of a single message.
* Dead letters whose group is in their provenance, up to 0.2.0: `node/partition/dead_letters.py`
  restores the group in a redrive.
* Subscriptions and redrive policies without `KEPT_KEY`, up to 0.3.0: a new leader migrates them
  through the log, in `QueueKeeper.resume` of `node/partition/queue_keeper.py`.
* SQS attributes for encryption without the prefix `ignored.`, up to 0.3.0: `sqs/attributes.py`
  hides them, and removes them with their next change.
* Logs without `segments.json` and `end`, up to 0.3.0: `storage/extent.py` assumes no lower bound.
* Checkpoints without `is_complete`, up to 0.4.0: `PartitionState.apply` in
  `core/replication/state.py` treats a voter as complete.
* Directories without anchors, checksums or IDs, up to 0.4.0: nodekit adds them at the first start.
* `peer_log_ends.json`, in 0.3.0 and 0.4.0: the file is ignored.
"""

import struct
from typing import Final

from message_queue.core.messages import ClockRecord, Membership
from message_queue.storage.snapshot import SnapshotEnd
from message_queue.vendor.nodekit.formats import checked_json

END_WITHOUT_CRC: Final = struct.Struct("<QQ")
"""The number and the size of the open segment. The CRC-32 of these fields follows."""


def decode_bare_ring(content: bytes) -> Membership | None:
    """Return the ring in a `ring.json` that is a bare array, or None for any other content.

    Raises:
        msgspec.DecodeError: The array is damaged.
    """
    return checked_json.decode(content, Membership) if content.lstrip().startswith(b"[") else None


def restore_clock(end: SnapshotEnd) -> ClockRecord:
    """Return the clock of a snapshot that has no `clock` field."""
    return ClockRecord(end.clock_ms)
