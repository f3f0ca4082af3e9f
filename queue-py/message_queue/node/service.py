"""The node's interface for the HTTP and SQS APIs.

Single operations go straight to the router. This module adds the requests that combine several
operations, and the node's reports about itself.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Iterable
from functools import partial
from heapq import nlargest, nsmallest
from operator import attrgetter
from typing import Any

import msgspec

from message_queue.clock import monotonic_ms
from message_queue.core.delivery.message import (
    DEFAULT_MAX_DELIVERIES,
    LEASED,
    Settings,
    default_settings,
)
from message_queue.core.delivery.queue_state import QueueState
from message_queue.core.operations import (
    ChangeRing,
    Configure,
    Consume,
    Delivered,
    ListQueues,
    ListTopics,
    Peek,
    QueuePatterns,
    Redrive,
    RedriveMessage,
    Response,
    ShowQueue,
)
from message_queue.core.placement.proof import required_partitions
from message_queue.core.placement.ring import PARTITIONS, partition_of
from message_queue.metrics import Metrics
from message_queue.node.node import QueueNode
from message_queue.node.responses import NODE_LEFT, NODE_STOPPING, error_response
from message_queue.node.routing.listing import collect
from message_queue.transport.step_scheduler import iter_chunks
from message_queue.vendor.nodekit.lifecycle.facts import Reason, State

log = logging.getLogger(__name__)

LEADERLESS_GRACE_S = 1.5
"""How long a partition may lack a leader, as in a failover, before the node is not ready."""
OWNER_LINK_WAIT_MS = 60_000
"""How long after its start a node is not ready while it reaches an owner only through a peer.

The node cannot catch up without that link. The time outlasts a cached DNS record.
"""
MAX_DEAD_LETTER_CHAIN = 16
MAX_QUEUES_IN_METRICS = 100
"""A node exports per-queue metrics only for this many of its deepest queues and subscriptions.

It adds as many of the queues with ready or leased messages whose last ack is oldest, so that a
short queue that has stalled raises an alert too.
"""
_peek_decoder = msgspec.json.Decoder(dict[str, list[dict[str, msgspec.Raw]]])
"""Bodies are left undecoded, because they can contain numbers that do not fit in a float."""


class NodeService:
    """The interface through which the HTTP and SQS APIs use a node."""

    def __init__(self, node: QueueNode) -> None:
        self._node = node
        self._has_caught_up = False  # Whether all replicas have been current once since the start.
        self._link_deadline_ms = monotonic_ms() + OWNER_LINK_WAIT_MS
        self.begin = node.router.begin
        self.execute = node.router.execute
        self.consume = node.router.consume
        self.is_cut_off = node.is_cut_off
        self.local_queue_stats = node.local_queue_stats

    def consume_now(self, operation: Consume) -> Delivered | None:
        """Lease messages without waiting. If this returns None, nothing changed: call `consume`."""
        leader = self._node.serving_leader(partition_of(operation.queue))
        return leader.consume_now(operation) if leader is not None else None

    # --- Requests that involve several partitions -------------------------------------------------

    async def configure(self, queue: str, changes: bytes, forward: bool = True) -> Response:
        """Change a queue's settings, unless the change would create a dead-letter cycle."""
        new_settings = msgspec.json.decode(changes, type=dict[str, Any])
        # The leader cannot add this mark, because a restore sends it the defaults too.
        if new_settings.get("max_deliveries") == DEFAULT_MAX_DELIVERIES:
            new_settings["max_deliveries_chosen"] = True
        has_limit = new_settings.get("max_deliveries") is not None
        has_target = new_settings.get("dead_letter") is not None
        if has_limit != has_target:
            response = await self.execute(ShowQueue(queue))
            if response.status not in (200, 404):
                return response
            old_settings = msgspec.convert(msgspec.json.decode(response.body)["settings"], Settings)
            new_settings = _complete_dead_lettering(queue, old_settings, new_settings)
        target = new_settings.get("dead_letter")
        path = [queue]
        while target is not None:
            if target in path or len(path) > MAX_DEAD_LETTER_CHAIN:
                return error_response(
                    400, "Dead letter cycle", field="dead_letter", path=[*path, target]
                )
            path.append(target)
            stats_response = await self.execute(ShowQueue(target))
            if stats_response.status not in (200, 404):
                return stats_response
            settings = msgspec.json.decode(stats_response.body, type=dict[str, Any])["settings"]
            target = settings["dead_letter"]
        return await self.execute(Configure(queue, msgspec.json.encode(new_settings)), forward)

    async def redrive(
        self,
        queue: str,
        limit: int | None,
        forward: bool = True,
        queues: QueuePatterns = None,
        message_id: str | None = None,
    ) -> Response:
        """Move a queue's dead letters back to it.

        If `queue` is itself a dead-letter queue, move its messages back to their source queues. A
        `limit` of None moves all of them. Only the queues that match `queues` receive messages.
        With `message_id`, only that dead letter is moved.
        """
        stats_response = await self.execute(ShowQueue(queue))
        if stats_response.status not in (200, 404):
            return stats_response
        settings = msgspec.json.decode(stats_response.body, type=dict[str, Any])["settings"]
        target = settings["dead_letter"]
        if message_id is not None:
            # The message is either in the dead-letter queue of `queue`, or in `queue` itself.
            for holder, source in [(target, queue), (queue, None)] if target else [(queue, None)]:
                operation = RedriveMessage(holder, source, queues=queues, message_id=message_id)
                if (response := await self.execute(operation, forward)).status != 404:
                    break
            return response
        to_sources = Redrive(queue, None, limit, queues=queues)
        if target is None:
            return await self.execute(to_sources, forward)
        response = await self.execute(Redrive(target, queue, limit), forward)
        if response.status == 200 and not msgspec.json.decode(response.body)["messages"]:
            # The queue has no dead letters, but it may be the dead-letter queue of other queues.
            peek_response = await self.execute(Peek(queue, 1))
            if peek_response.status == 200 and any(
                "source_id" in message
                for message in _peek_decoder.decode(peek_response.body)["messages"]
            ):
                return await self.execute(to_sources, forward)
        return response

    def local_settings(self, queue: str) -> Settings | None:
        """Return a queue's settings if it exists and this node leads it."""
        leader = self._node.leaders.get(partition_of(queue))
        if leader is None or not leader.machine.queues.table.exists(queue):
            return None
        return leader.machine.queues.table.settings(queue)

    async def describe_queue(self, queue: str, *, may_peek: bool) -> Response:
        """Return a queue's statistics, placement and number of dead letters.

        Without `may_peek`, omit the fields that reveal the contents of a message.
        """
        stats_response = await self.execute(ShowQueue(queue, with_details=True))
        if stats_response.status != 200:
            return stats_response
        stats = msgspec.json.decode(stats_response.body, type=dict[str, Any])
        if not may_peek:
            stats.pop("blocking_message", None)
        dead_letter_queue = stats["settings"]["dead_letter"]
        dead_response = (
            await self.execute(ShowQueue(dead_letter_queue))
            if dead_letter_queue is not None
            else None
        )
        if dead_response is not None and dead_response.status not in (200, 404):
            return dead_response
        dead_stats = (
            msgspec.json.decode(dead_response.body, type=dict[str, Any]) if dead_response else {}
        )
        stats["dead"] = _count_messages(dead_stats)
        stats |= self._describe_placement(stats["partition"])
        return Response(200, msgspec.json.encode(stats))

    async def queues(
        self, after: str = "", limit: int | None = None, *, explain: bool = True
    ) -> dict[str, Any]:
        """Collect the queues from all nodes, and return one page of them, sorted by name.

        Without `explain`, the fields that explain each queue's backlog may be missing.
        """
        # One more queue shows whether there is a next page.
        operation = partial(ListQueues, explain=explain, after=after, limit=limit and limit + 1)
        stats_by_name, complete = await collect(self._node, operation, "queue")
        names = sorted([name for name in stats_by_name if name > after])
        page = [stats_by_name[name] for name in names[:limit]]
        if after or limit:  # Dead-letter queues can be on other pages.
            targets = frozenset(filter(None, (stats["settings"]["dead_letter"] for stats in page)))
            operation = partial(ListQueues, explain=False, names=targets)
            partitions = map(partition_of, targets)
            targets_by_name, has_targets = await collect(self._node, operation, "queue", partitions)
            stats_by_name, complete = targets_by_name, complete and has_targets
        placements = [self._describe_placement(partition) for partition in range(PARTITIONS)]
        async for chunk in iter_chunks(page):
            for stats in chunk:
                stats["dead"] = _count_messages(
                    stats_by_name.get(stats["settings"]["dead_letter"], {})
                )
                stats.update(placements[stats["partition"]])
        cursor = {"next": page[-1]["queue"]} if len(page) < len(names) else {}
        return {"queues": page, "complete": complete, **cursor}

    async def topics(self) -> dict[str, Any]:
        """Collect the topics from all nodes, and return them sorted by name."""
        by_name, complete = await collect(self._node, ListTopics, "topic")
        return {"topics": [by_name[name] for name in sorted(by_name)], "complete": complete}

    # --- Node status ------------------------------------------------------------------------------

    def owners(self) -> list[str | None]:
        """Return the address of each partition's leader, indexed by partition."""
        return [self._owner_of(partition) for partition in range(PARTITIONS)]

    def _owner_position(self, partition: int) -> int | None:
        """Return the position of a partition's leader. This node counts only while it can serve."""
        node = self._node
        position = node.replicator.leader(partition)
        return (
            None if position == node.position and not node.serving_leader(partition) else position
        )

    def _owner_of(self, partition: int) -> str | None:
        position = self._owner_position(partition)
        return self._node.peers.addresses.get(position) if position is not None else None

    def _describe_placement(self, partition: int) -> dict[str, object]:
        node = self._node
        return {
            "owner": self._owner_of(partition),
            "replicas": [
                node.peers.addresses[replica]
                for replica in node.replicator.nodes(partition)
                if replica in node.peers.addresses
            ],
            "epoch": node.replicator.epoch(partition),
        }

    def ring(self, queue: str | None) -> dict[str, object]:
        """Describe the ring and its partitions, or only the partition of `queue`."""
        node = self._node
        ring = node.replicator.ring
        owners = map(self._owner_position, range(PARTITIONS))
        owned = Counter(position for position in owners if position is not None)
        partitions = [partition_of(queue)] if queue is not None else range(PARTITIONS)
        description: dict[str, object] = {
            "version": ring.version,
            "virtual_nodes": ring.virtual_nodes,
            "replication_factor": ring.copies,
            "change": node.membership.progress(),
            "nodes": node.membership.describe_nodes(owned),
            "partitions": [
                {"partition": partition, **self._describe_placement(partition)}
                for partition in partitions
            ],
        }
        if queue is not None:
            description["queue"] = queue
        return description

    def status(self) -> dict[str, object]:
        """Return the body of `GET /status`."""
        node = self._node
        activities = [queue.activity for queue in self._queues_led()]
        return {
            "id": node.config.node_id,
            "addr": str(node.config.public_addr),
            "position": node.config.position,
            "ring_version": node.replicator.ring.version,
            "left": node.membership.departed,
            "ready": self.not_ready_reason() is None,
            "incarnation": node.incarnation,
            "cluster_ms": node.cluster_ms(),
            "owned_partitions": len(node.leaders),
            "peers_connected": node.metrics.peers_connected,
            "messages": sum(leader.machine.queues.table.held for leader in node.leaders.values()),
            "traffic": {
                name: sum(map(attrgetter(name), activities))
                for name in ("arrived", "acked", "failed")
            },
            "changes": node.metrics.changes,
            "message_memory_bytes": node.memory.used,
            "disk": node.disk.problem or "ok",
            "storage": node.store.stats(),
            "directory": node.lifecycle.status(),
            "lagging": node.replicator.find_lagging(),
        }

    def metrics_json(self) -> object:
        """Return the metrics as a JSON-serializable object."""
        return self._current_metrics().as_json()

    def metrics_prometheus(self) -> bytes:
        """Return the metrics in the Prometheus text format, with series for some of the queues."""
        queues_led = self._queues_led()
        deepest = nlargest(MAX_QUEUES_IN_METRICS, queues_led, key=attrgetter("held"))
        stats = list(self._explain((queue.name for queue in deepest), queues_led).values())
        return self._current_metrics().as_prometheus(
            stats, len(queues_led), self._pending_by_topic()
        )

    def explain_queues(self, names: Iterable[str]) -> dict[str, dict[str, Any]]:
        """Return the full statistics of the named queues, and of those likely to have stalled.

        The result has only queues that this node leads.
        """
        return self._explain(names, self._queues_led())

    def _explain(
        self, names: Iterable[str], queues_led: list[QueueState]
    ) -> dict[str, dict[str, Any]]:
        waiting = [
            queue
            for queue in queues_led
            if queue.counts[LEASED] or (queue.ready_count and not queue.has_dead_letters)
        ]
        stalled = nsmallest(MAX_QUEUES_IN_METRICS, waiting, key=attrgetter("activity.acked_ms"))
        return {
            name: leader.inspector.stats(name, for_metrics=True)
            for name in dict.fromkeys([*names, *(queue.name for queue in stalled)])
            if (leader := self._node.leaders.get(partition_of(name)))
        }

    def _queues_led(self) -> list[QueueState]:
        return [
            queue
            for leader in self._node.leaders.values()
            for queue in leader.machine.queues.table.listed_queues()
        ]

    def _pending_by_topic(self) -> dict[str, dict[str, int]]:
        """Return the pending messages of the subscriptions that lag most, by topic and queue."""
        counts = (
            (leader.fanout.topics.pending(topic, subscriber), topic.name, queue)
            for leader in self._node.leaders.values()
            for topic in leader.fanout.topics.by_name.values()
            for queue, subscriber in topic.subscribers.items()
        )
        pending: dict[str, dict[str, int]] = {}
        for count, topic, queue in nlargest(MAX_QUEUES_IN_METRICS, counts):
            pending.setdefault(topic, {})[queue] = count
        return pending

    def _current_metrics(self) -> Metrics:
        metrics, memory = self._node.metrics, self._node.memory
        metrics.memory_used_bytes, metrics.memory_limit_bytes = memory.used, memory.limit
        self._node.links.update_metrics(metrics)
        return metrics

    def not_ready_reason(self) -> str | None:
        """Return the reason why this node is not ready, or None if it is ready."""
        if self._node.stopping:
            return "stopping"
        if self._node.membership.departed:
            return "this node has left the cluster"
        if (reason := self._node.lifecycle.not_ready_reason) is not None:
            may_copy = self._node.lifecycle.reason in (Reason.AWAITING_COPY, Reason.COPYING)
            return reason + (self._describe_absent(", but has no link to") if may_copy else "")
        now_s = asyncio.get_running_loop().time()
        leaderless = sum(
            now_s - since > LEADERLESS_GRACE_S for since in self._node.leaderless_since.values()
        )
        if not leaderless:
            is_serving = self._node.lifecycle.state is State.SERVING
            return self._describe_first_catch_up() if is_serving else "starting"
        prefix = "; a new cluster waits for" if self._is_new_cluster() else "; no link to"
        return (
            f"{leaderless} of {PARTITIONS} partitions have no owner{self._describe_absent(prefix)}"
            f"{self._describe_lost_data()}"
        )

    def _describe_first_catch_up(self) -> str | None:
        """Describe the partitions that have not caught up since the node's start, or return None.

        A rollout stops the next node once this one is ready, and a partition then stalls until this
        replica is current. Later catch-ups do not count, because they can affect all nodes
        simultaneously. A node with an impaired disk may never catch up, but must let consumers free
        its space.
        """
        node, core = self._node, self._node.replicator
        if self._has_caught_up or node.disk.problem:
            return None
        behind = sum(
            monotonic_ms() < self._link_deadline_ms
            if core.leader(partition) is None
            else core.state(partition).sealed < core.epoch(partition)
            or core.replicas[partition].catch_up is not None
            for partition in required_partitions(core.ring, node.position)
        )
        self._has_caught_up = not behind
        reason = f"catching up with the other nodes. Partitions left: {behind}"
        return reason + self._describe_absent("; no link to") if behind else None

    def _describe_lost_data(self) -> str:
        """Return sentences about the running members that have lost their data, or ""."""
        lifecycle = self._node.lifecycle
        names = ", ".join(
            peer.member
            for peer in lifecycle.running_peers()
            if peer.member in lifecycle.record.sightings and peer.condition.is_lost
        )
        return names and (
            f". Follow the advice of the nodes that lack their data: {names}{lifecycle.fresh_start}"
        )

    def _describe_absent(self, prefix: str) -> str:
        """Return `prefix` with the unreachable members and any rejection, or "" without any."""
        absent = ", ".join(self._node.unreachable_members())
        rejection = self._node.links.describe_rejection()
        return absent and f"{prefix} {absent}" + (f" ({rejection})" if rejection else "")

    def _is_new_cluster(self) -> bool:
        """Return whether the cluster is still waiting for all its initial members to bootstrap."""
        node = self._node
        return node.replicator.ring.version == 1 and not any(
            node.store.states[partition].current_epoch for partition in node.leaderless_since
        )

    async def change_ring(self, join: bool, addr: str) -> Response:
        """Start a join or a leave, and wait briefly until this node's `/ring` shows it."""
        response = await self.execute(ChangeRing(join, addr))
        if response.status in (200, 202):
            await self._node.membership.wait_for_ring(response)
        return response


async def poll(service: NodeService, operation: Consume, forward: bool = True) -> Delivered:
    """Run a consume, and report a planned shutdown as an empty result instead of an error.

    A consumer that has leased nothing loses nothing, and its next request goes to another node.
    Some libraries, such as kombu, exit if a long poll fails.

    A node that has left the cluster keeps running, so only the polls that were already waiting end
    in this way. Otherwise its consumers would receive empty results forever.
    """
    was_ready = service.not_ready_reason() is None
    delivered = await service.consume(operation, forward)
    response = delivered.response
    if response.status == 503 and (
        response == NODE_STOPPING or (was_ready and response == NODE_LEFT)
    ):
        return Delivered(Response(204))
    return delivered


def _complete_dead_lettering(queue: str, old: Settings, changes: dict[str, Any]) -> dict[str, Any]:
    """Complete changes that set only one of `max_deliveries` and `dead_letter`.

    Neither has an effect without the other. An SQS queue starts with neither, so the missing one
    receives its native default. In any other case a client has disabled it, so only log a warning.
    """
    has_limit = changes.get("max_deliveries") is not None
    name, other = (
        ("max_deliveries", "dead_letter") if has_limit else ("dead_letter", "max_deliveries")
    )
    if old.follows_sqs and other not in changes and getattr(old, other) is None:
        changes = {**changes, other: getattr(default_settings(queue), other)}
    if changes.get(other, getattr(old, other)) is None:
        log.warning("queue %s: %s has no effect until %s is set too", queue, name, other)
    return changes


def _count_messages(stats: dict[str, Any]) -> int:
    return int(stats.get("ready", 0) + stats.get("in_flight", 0) + stats.get("delayed", 0))
