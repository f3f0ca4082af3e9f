"""The conversion of a backup's pages into records that contain each copy from a topic once.

A copy that reaches its queue during a backup is read twice: as pending in the topic, and later in
the queue. Pending copies are therefore held back until the last page. By then, the position up to
which each queue's own records cover the topic is known.
"""

from collections.abc import Iterator
from typing import IO

import msgspec

from message_queue.core.backup_records import BackupPage, BackupRecord, MessageRecord
from message_queue.core.operations import TopicPosition

_held_decoder = msgspec.json.Decoder(tuple[MessageRecord, TopicPosition])


class PageMerger:
    """The filter for the pages of one backup. It holds pending copies in the empty file `spool`."""

    def __init__(self, spool: IO[bytes]) -> None:
        self._spool = spool
        self._received: dict[tuple[str, str], str] = {}
        """The latest position of each (queue, log)."""

    def add(self, page: BackupPage) -> Iterator[BackupRecord]:
        """Yield the records of a page, except for its pending copies."""
        self._received.update({(item.queue, item.log): item.position for item in page.received})
        for index, record in enumerate(page.records):
            if isinstance(record, MessageRecord) and record.pending:
                self._spool.write(msgspec.json.encode((record, page.copies[index])) + b"\n")
            else:
                yield record

    def finish(self) -> Iterator[MessageRecord]:
        """Yield the copies that had not reached their queues, in their original order."""
        self._spool.seek(0)
        for record, source in map(_held_decoder.decode, self._spool):
            if source.position > self._received.get((source.queue, source.log), ""):
                yield record
