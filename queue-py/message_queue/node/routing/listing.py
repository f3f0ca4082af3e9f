"""The cluster-wide lists of queues and topics, which cover every partition or say that they do not.

A list operation names one partition and is routed like any other operation. The node that leads
that partition responds for all partitions that it serves, and names them. The request is repeated
for the partitions that no response has covered, for example because they moved meanwhile.

For a page of `/queues`, each node describes only its first queues after the cursor. The page
reports `"complete": false` if a partition has no reachable leader after `RETRY_FOR_S`. An
unconfigured queue is listed only while it holds messages or until its leader changes, because
mistyped names would otherwise stay forever.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec import Struct

from message_queue.core.operations import ListQueues, ListTopics, Response
from message_queue.core.placement.ring import PARTITIONS
from message_queue.node.rendering import encode_json_list
from message_queue.node.responses import format_topic
from message_queue.transport.step_scheduler import iter_chunks

if TYPE_CHECKING:
    from message_queue.node.node import QueueNode
    from message_queue.node.partition.partition_leader import PartitionLeader

RETRY_FOR_S: Final = 1.5
"""How long failed requests are repeated. A failed leader is normally replaced within this time."""
RETRY_S: Final = 0.05


class _Share(Struct):
    """One node's part of a list."""

    partitions: list[int]
    items: list[msgspec.Raw]


_share_decoder: Final = msgspec.json.Decoder(_Share)


async def list_share(leaders: Sequence[PartitionLeader], op: ListQueues | ListTopics) -> Response:
    """Return the response to a list operation, given the leaders that serve on this node."""
    # Each partition gets its own chunks, because the diagnosis of a busy queue takes milliseconds.
    if isinstance(op, ListQueues):
        rows = _describe_queues(leaders, op)
    else:
        rows = (_describe_topics(leader, op) for leader in leaders)
    lists = [await encode_json_list(partition_rows) for partition_rows in rows]
    items = b",".join(text[1:-1] for text in lists if text != b"[]")
    partitions = msgspec.json.encode([leader.partition for leader in leaders])
    return Response(200, b'{"partitions":%b,"items":[%b]}' % (partitions, items))


def _describe_queues(
    leaders: Sequence[PartitionLeader], op: ListQueues
) -> Iterator[Iterable[object]]:
    """Yield the selected queues of each partition."""
    names = [leader.machine.queues.table.queue_names() for leader in leaders]
    later = [name for name in chain(*names) if name > op.after]
    selected = set(sorted(later)[: op.limit]) if op.names is None else op.names
    for leader, own_names in zip(leaders, names, strict=True):
        describe = leader.inspector.stats if op.explain else leader.inspector.counts
        yield map(describe, filter(selected.__contains__, own_names))


def _describe_topics(leader: PartitionLeader, op: ListTopics) -> Iterable[object]:
    topics = leader.fanout.topics
    return (
        format_topic(topics.describe(topic, queues=op.queues))
        for topic in list(topics.by_name.values())
        if op.queues is None or not topic.subscribers.keys().isdisjoint(op.queues)
    )


async def collect(
    node: QueueNode,
    operation: Callable[[int], ListQueues | ListTopics],
    name_field: str,
    partitions: Iterable[int] = range(PARTITIONS),
) -> tuple[dict[str, dict[str, Any]], bool]:
    """Return the items of at least these partitions by name, and whether all are covered."""
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + RETRY_FOR_S
    missing = set(partitions)
    items: dict[str, dict[str, Any]] = {}
    while True:
        by_leader: dict[int | None, int] = {}
        for partition in sorted(missing):
            by_leader.setdefault(node.leader(partition), partition)
        requests = [node.execute(operation(partition)) for partition in by_leader.values()]
        has_failed = False
        for response in await asyncio.gather(*requests):
            if response.status != 200:
                has_failed = True
                continue
            share = _share_decoder.decode(response.body)
            missing.difference_update(share.partitions)
            async for texts in iter_chunks(share.items):
                items.update((item[name_field], item) for item in map(msgspec.json.decode, texts))
        if not missing or (has_failed and (node.is_cut_off() or loop.time() >= deadline_s)):
            return items, not missing
        if has_failed:
            await asyncio.sleep(RETRY_S)
