"""The implementation of `api.service.Service`.

Single operations go straight to the router. This module adds the requests that combine several
operations, and the node's reports about itself.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from heapq import nlargest
from operator import attrgetter
from typing import Any

import msgspec

from message_queue.core.delivery.message import Settings
from message_queue.core.operations import (
    Answer,
    ChangeRing,
    Configure,
    Consume,
    Delivered,
    ListQueues,
    Peek,
    Redrive,
    Show,
    refusal,
)
from message_queue.core.placement.ring import PARTITIONS, partition_of
from message_queue.metrics import Metrics
from message_queue.node.node import Node
from message_queue.node.step_scheduler import in_turns

HANDOVER_S = 1.5
"""A partition without a leader makes the node unready only after this long.

A handover or failover takes less.
"""
MAX_CHAIN = 16
MEASURED_QUEUES = 100
"""A node exports per-queue metrics only for this many of its deepest queues."""
_listed = msgspec.json.Decoder(list[msgspec.Raw])
_peeked = msgspec.json.Decoder(dict[str, list[dict[str, msgspec.Raw]]])
"""Bodies are left undecoded, because they can contain numbers that do not fit in a float."""


class NodeService:
    """The interface through which the HTTP and SQS APIs use a node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.begin = node.router.begin
        self.ask = node.router.ask
        self.consume = node.router.consume
        self.queues_here = node.queues_here

    def consume_now(self, operation: Consume) -> Delivered | None:
        """Lease messages without waiting, if this node leads the queue."""
        leader = self._node.serving(partition_of(operation.queue))
        return leader.consume_now(operation) if leader is not None else None

    # --- Requests that involve several partitions -------------------------------------------------

    async def configure(self, queue: str, changes: bytes, forward: bool = True) -> Answer:
        """Change a queue's settings, unless the change would create a dead-letter cycle."""
        wanted = msgspec.json.decode(changes, type=dict[str, Any])
        target = wanted.get("dead_letter")
        path = [queue]
        while target is not None:
            if target in path or len(path) > MAX_CHAIN:
                return refusal(400, "Dead letter cycle", field="dead_letter", path=[*path, target])
            path.append(target)
            shown = await self.ask(Show(target))
            if shown.status not in (200, 404):
                return shown
            settings = msgspec.json.decode(shown.body, type=dict[str, Any])["settings"]
            target = settings["dead_letter"]
        return await self.ask(Configure(queue, changes), forward)

    async def redrive(self, queue: str, most: int | None, forward: bool = True) -> Answer:
        """Move a queue's dead letters back, or empty it if it is itself a dead-letter queue."""
        shown = await self.ask(Show(queue))
        if shown.status not in (200, 404):
            return shown
        target = msgspec.json.decode(shown.body, type=dict[str, Any])["settings"]["dead_letter"]
        if target is None:
            return await self.ask(Redrive(queue, None, most), forward)
        answer = await self.ask(Redrive(target, queue, most), forward)
        if answer.status == 200 and not msgspec.json.decode(answer.body)["messages"]:
            # The queue has no dead letters, but it may be the dead-letter queue of other queues.
            peeked = await self.ask(Peek(queue, 1))
            if peeked.status == 200 and any(
                "source_id" in message for message in _peeked.decode(peeked.body)["messages"]
            ):
                return await self.ask(Redrive(queue, None, most), forward)
        return answer

    def settings_here(self, queue: str) -> Settings | None:
        """Return a queue's settings if it exists and this node leads it."""
        leader = self._node.leaders.get(partition_of(queue))
        if leader is None or not leader.machine.queues.exists(queue):
            return None
        return leader.machine.queues.settings(queue)

    async def show(self, queue: str) -> Answer:
        """Return a queue's statistics, placement and number of dead letters."""
        shown = await self.ask(Show(queue))
        if shown.status != 200:
            return shown
        figures = msgspec.json.decode(shown.body, type=dict[str, Any])
        dead = figures["settings"]["dead_letter"]
        letters = await self.ask(Show(dead)) if dead is not None else None
        if letters is not None and letters.status not in (200, 404):
            return letters
        held = msgspec.json.decode(letters.body, type=dict[str, Any]) if letters else {}
        figures["dead"] = _held(held)
        figures |= self._where(figures["partition"])
        return Answer(200, msgspec.json.encode(figures))

    async def queues(self, after: str = "", most: int | None = None) -> dict[str, Any]:
        """Collect the queues from all nodes, and return one page of them, sorted by name."""
        node = self._node
        others = [
            node.router.ask_node(p, ListQueues()) for p in node.addresses if p != node.position
        ]
        answers = await asyncio.gather(node.list_queues(), *others)
        found: dict[str, dict[str, Any]] = {}
        for answer in answers:
            async for texts in in_turns(
                _listed.decode(answer.body) if answer.status == 200 else ()
            ):
                found.update((q["queue"], q) for q in map(msgspec.json.decode, texts))
        names = sorted([name for name in found if name > after])
        page = [found[name] for name in names[:most]]
        places = [self._where(partition) for partition in range(PARTITIONS)]
        async for some in in_turns(page):
            for figures in some:
                figures["dead"] = _held(found.get(figures["settings"]["dead_letter"], {}))
                figures.update(places[figures["partition"]])
        complete = all(a.status == 200 for a in answers) and all(p["owner"] for p in places)
        more = {"next": page[-1]["queue"]} if len(page) < len(names) else {}
        return {"queues": page, "complete": complete, **more}

    # --- Node status ------------------------------------------------------------------------------

    def _where(self, partition: int) -> dict[str, object]:
        node = self._node
        position = node.replicator.leader(partition)
        return {
            "owner": node.addresses.get(position) if position is not None else None,
            "replicas": [
                node.addresses[p] for p in node.replicator.nodes(partition) if p in node.addresses
            ],
            "epoch": node.replicator.epoch(partition),
        }

    def ring(self, queue: str | None) -> dict[str, object]:
        """Describe the ring and its partitions, or only the partition of `queue`."""
        node = self._node
        ring = node.replicator.ring
        owners = (node.replicator.leader(p) for p in range(PARTITIONS))
        owned = Counter(position for position in owners if position is not None)
        one = [partition_of(queue)] if queue is not None else range(PARTITIONS)
        found: dict[str, object] = {
            "version": ring.version,
            "virtual_nodes": ring.virtual_nodes,
            "replication_factor": ring.copies,
            "change": node.membership.progress(),
            "nodes": node.membership.described(owned),
            "partitions": [{"partition": p, **self._where(p)} for p in one],
        }
        if queue is not None:
            found["queue"] = queue
        return found

    def status(self) -> dict[str, object]:
        """Return the body of `GET /status`."""
        node = self._node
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
            "messages": sum(h.machine.queues.held for h in node.leaders.values()),
            "changes": node.metrics.changes,
            "message_memory_bytes": node.memory.used,
            "disk": node.store.log.trouble.value if node.store.log.trouble else "ok",
            "storage": node.store.figures(),
        }

    def metrics_json(self) -> object:
        """Return the metrics as a JSON-serializable object."""
        return self._measured().as_json()

    def metrics_prometheus(self) -> bytes:
        """Return the metrics in the Prometheus text format, with series for the deepest queues."""
        leaders = self._node.leaders
        led = [
            q
            for its in leaders.values()
            for q in its.machine.queues.by_name.values()
            if q.configured or q.used
        ]
        deepest = nlargest(MEASURED_QUEUES, led, key=attrgetter("held"))
        figures = [leaders[partition_of(q.name)].figures(q.name) for q in deepest]
        return self._measured().as_prometheus(figures, len(led))

    def _measured(self) -> Metrics:
        self._node.links.measure(self._node.metrics)
        return self._node.metrics

    def not_ready_because(self) -> str | None:
        """Return the reason why this node is not ready, or None if it is ready."""
        if self._node.stopping:
            return "stopping"
        if self._node.membership.departed:
            return "this node has left the cluster"
        now_s = asyncio.get_running_loop().time()
        absent = sum(now_s - since > HANDOVER_S for since in self._node.leaderless_since.values())
        if not absent:
            return None
        reason = f"{absent} of {PARTITIONS} partitions have no owner"
        if missing := self._node.missing():
            how = "a new cluster waits for" if self._is_new() else "no link to"
            reason += f"; {how} {', '.join(missing)}"
        return reason

    def _is_new(self) -> bool:
        """Return whether the cluster is still waiting for all its initial members to bootstrap."""
        node = self._node
        return node.replicator.ring.version == 1 and not any(
            node.store.states[partition].current_epoch for partition in node.leaderless_since
        )

    async def change_ring(self, join: bool, addr: str) -> Answer:
        """Start a join or a leave, and wait briefly until this node's `/ring` shows it."""
        answer = await self.ask(ChangeRing(join, addr))
        if answer.status in (200, 202):
            await self._node.membership.heard_of(answer)
        return answer


def _held(figures: dict[str, Any]) -> int:
    return sum(int(figures.get(key, 0)) for key in ("ready", "in_flight", "delayed"))
