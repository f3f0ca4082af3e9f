"""Tests that each stored form of a queue's settings gives grouped messages the right limit."""

import msgspec
import pytest

from message_queue.core.backup_records import QueueRecord
from message_queue.core.delivery.machine import PartitionMachine

STORED = (
    b'{"visibility_ms":30000,"max_deliveries":%b,"dead_letter":"q.dead","retention_ms":null,'
    b'"max_length":null%b}'
)


@pytest.mark.parametrize(
    ("stored", "limit"),
    [
        (STORED % (b"5", b""), None),
        (STORED % (b"3", b""), 3),
        (STORED % (b"null", b""), None),
        (STORED % (b"5", b',"max_deliveries_chosen":true'), 5),
        (STORED % (b"5", b',"sqs":{}'), None),
        (STORED.replace(b"q.dead", b"failed.fifo") % (b"5", b""), None),
        # The redrive policy of a FIFO queue, as 0.8.0 stores it.
        (STORED.replace(b"q.dead", b"failed.fifo") % (b"5", b',"sqs":{}'), 5),
    ],
)
def test_limit_of_a_grouped_message(stored: bytes, limit: int | None) -> None:
    machine = PartitionMachine(0, 1, lambda _: False)
    assert machine.restore_settings({"queue/q": stored}, 0) == []
    settings = machine.queues.table.settings("q")
    assert settings.max_group_deliveries == limit
    assert msgspec.json.encode(settings) == stored
    line = b'{"type":"queue","queue":"q","settings":%b}' % stored
    assert msgspec.json.decode(line, type=QueueRecord).settings == settings
