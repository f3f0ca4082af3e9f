"""From any node to the leader: the api's `Service`. Does it here, forwards it in one hop, or waits
for a leader; never longer than two seconds beyond what the client asked to wait."""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import msgspec

from message_queue.api.service import WrongNode
from message_queue.core.acks import shares, statuses_of
from message_queue.core.delivery.message import Settings
from message_queue.core.messages import RING_PARTITION
from message_queue.core.operations import (
    ANEW,
    IN_ORDER,
    Answer,
    ChangeRing,
    Configure,
    Consume,
    Direct,
    Extend,
    ListQueues,
    Nack,
    Operation,
    Peek,
    Produce,
    Redrive,
    Settle,
    SettleRuns,
    Show,
    certain_refusal,
    refusal,
    unknown_outcome,
)
from message_queue.core.placement.ring import PARTITIONS, partition_of
from message_queue.metrics import Metrics
from message_queue.partition_leader import Delivered
from message_queue.retry_queue import ANSWER_S, NO_OWNER_S, PendingOperation, RetryQueue
from message_queue.transport.forwards import Asked, Forwards, NotSent, OutcomeUnknown, PeerLost

if TYPE_CHECKING:
    from message_queue.node import Node

log = logging.getLogger(__name__)

FORWARD_S = ANSWER_S
"""How long an answer may take, beyond what the client asked to wait."""
_LOOK_AGAIN_S = 0.05
_LATE_S = 0.2
HANDOVER_S = 1.5
"""Longer than a partition needs to get a new leader, planned or not."""
MAX_CHAIN = 16
MAX_TOLD = 1024
_partition_of = lru_cache(maxsize=65536)(partition_of)


class Router:
    """One per node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._loop = asyncio.get_running_loop()
        self.forwards = Forwards(node.send)
        self._retry_queue = RetryQueue(node, self._start, self.refuses_all)
        self._asked = 0
        # At the start all have been without one for ever.
        self._ownerless_since = dict.fromkeys(range(PARTITIONS), -math.inf)
        self._told: dict[str, int] = {}
        """Queue -> the leader that the log named last."""

    # ── one operation ───────────────────────────────────────────────────────────────────────────

    async def ask(self, operation: Operation, forward: bool = True) -> Answer:
        """See `api.service.Service`."""
        return (await self._route(operation, forward)).answer

    async def consume(self, operation: Consume, forward: bool = True) -> Delivered:
        """See `api.service.Service`."""
        return await self._route(operation, forward)

    def consume_now(self, operation: Consume) -> Delivered | None:
        """See `api.service.Service`."""
        node = self._node
        leader = node.leaders.get(_partition_of(operation.queue))
        if leader is None or node.stopping or not node.may_serve(leader.partition):
            return None
        return leader.consume_now(operation)

    def begin(self, op: Direct, done: Callable[[Answer], None]) -> None:
        """See `api.service.Service`."""
        partition = _partition_of(op.queue) if isinstance(op, Produce) else op.partition
        if partition >= PARTITIONS:
            done(refusal(404, "Message not found"))
            return
        self._asked += 1
        pending = PendingOperation(
            self._retry_queue, self._asked, op, partition, done, self._loop.time()
        )
        if partition in self._retry_queue.open:
            self._retry_queue.add(pending)
        else:
            self._start(pending)

    def _start(self, pending: PendingOperation) -> None:
        """Do it here or at the leader as known now."""
        node, op, partition = self._node, pending.op, pending.partition
        leader = node.leaders.get(partition)
        if leader is not None and not node.stopping and node.may_serve(partition):
            if self._retry_queue.overtakes(partition, node.config.position):
                self._retry_queue.add(pending)
                return
            if isinstance(op, Produce):
                self._tell(op.queue, partition, node.config.position)
            leader.begin(op, pending)
            return
        position = node.replicator.leader(partition)
        if (
            position is None
            or position == node.config.position
            or self._retry_queue.overtakes(partition, position)
        ):
            self._retry_queue.add(pending)
            return
        if isinstance(op, Produce):
            self._tell(op.queue, partition, position)
        anew = self._retry_queue.goes_to(pending, position)
        node.metrics.forwarded += 1
        if not self.forwards.begin(position, op, FORWARD_S, pending, ANEW if anew else IN_ORDER):
            pending(None)

    def refuses_all(self) -> str | None:
        """Why nothing is done here any more, if so."""
        if self._node.stopping:
            return "Node is stopping"
        return "Node has left the cluster" if self._node.membership.departed else None

    def begin_here(self, op: Direct, done: Callable[[Answer | None], None]) -> None:
        """`here` for what needs no task."""
        node = self._node
        partition = _partition_of(op.queue) if isinstance(op, Produce) else op.partition
        leader = node.leaders.get(partition)
        if leader is None or node.stopping or not node.may_serve(partition):
            done(None)
        else:
            leader.begin(op, done)

    async def _route(self, op: Operation, forward: bool) -> Delivered:
        loop = asyncio.get_running_loop()
        partition = target_of(op)
        if partition is None or (partition >= PARTITIONS and not isinstance(op, ChangeRing)):
            return Delivered(refusal(404, "Message not found"))
        wait_s = op.wait_ms / 1000 if isinstance(op, Consume) else 0.0
        began_s = loop.time()
        give_up_s = began_s + NO_OWNER_S
        while True:
            asked_s = loop.time()
            if asked_s - began_s < _LATE_S:
                delivered = await self._try(op, partition, forward, wait_s + FORWARD_S)
            else:
                # Part of the time went into waiting for a leader: only the rest is left.
                try:
                    async with asyncio.timeout_at(began_s + wait_s + FORWARD_S):
                        delivered = await self._try(op, partition, forward, wait_s + FORWARD_S)
                except TimeoutError:
                    return Delivered(unknown_outcome("No answer in time"))
            if delivered is not None:
                return delivered
            if (why := self.refuses_all()) is not None:
                return Delivered(certain_refusal(why))
            now_s = loop.time()
            if wait_s and now_s - asked_s > NO_OWNER_S / 2:
                # It stood in line somewhere until that leader went: patience begins anew.
                give_up_s = now_s + NO_OWNER_S
            if now_s >= give_up_s:
                if not forward:
                    raise WrongNode(None)
                return Delivered(certain_refusal("No quorum"))
            await self._owner_changed(min(_LOOK_AGAIN_S, give_up_s - now_s))
            if isinstance(op, Consume) and op.wait_ms:
                # A long poll that lost its leader goes on with what is left of its time.
                wait_s = max(0.0, wait_s - (loop.time() - began_s))
                began_s = loop.time()
                op = msgspec.structs.replace(op, wait_ms=int(wait_s * 1000))

    async def _try(
        self, op: Operation, partition: int, forward: bool, timeout_s: float
    ) -> Delivered | None:
        """Do it here or at the leader as known now. None: nothing was done, there is no leader."""
        node = self._node
        position = node.replicator.leader(partition)
        if isinstance(op, Produce) and position is not None:
            self._tell(op.queue, partition, position)
        delivered = await self.here(op)
        if delivered is not None:
            return delivered
        position = node.replicator.leader(partition)
        if position is None or position == node.config.position:
            return None
        if not forward:
            raise WrongNode(node.addresses.get(position))
        return await self._forward(position, op, timeout_s)

    def _tell(self, queue: str, partition: int, position: int) -> None:
        """Name a queue's leader in the log, once and whenever it changes."""
        if self._told.get(queue) == position:
            return
        if len(self._told) >= MAX_TOLD:
            self._told.clear()
        self._told[queue] = position
        mine = position == self._node.config.position
        log.info(
            "queue %s: partition %d, owner %s (%s)",
            queue,
            partition,
            self._node.addresses[position],
            "this node" if mine else "forwarding",
        )

    def known_queues(self, partition: int) -> list[str]:
        """Names of queues in a partition: all that are led here, else those that passed."""
        leader = self._node.leaders.get(partition)
        if leader is not None:
            return leader.names()
        return [queue for queue in self._told if _partition_of(queue) == partition]

    async def here(self, op: Operation) -> Delivered | None:
        """Do it if this node is the leader; None (and nothing done) if not."""
        node = self._node
        if isinstance(op, ListQueues):
            return Delivered(Answer(200, msgspec.json.encode(list(self.queues_here()))))
        if isinstance(op, ChangeRing):
            changed = await node.membership.change(op) if not node.stopping else None
            return Delivered(changed) if changed is not None else None
        partition = target_of(op)
        leader = node.leaders.get(partition) if partition is not None else None
        if leader is None or node.stopping or not node.may_serve(leader.partition):
            return None
        if isinstance(op, Consume):
            return await leader.consume(op)
        answer = await leader.perform(op)
        return Delivered(answer) if answer is not None else None

    async def _forward(self, position: int, op: Operation, timeout_s: float) -> Delivered | None:
        self._node.metrics.forwarded += 1
        try:
            asked: Asked = await self.forwards.ask(position, op, timeout_s)
        except NotSent:
            return None
        except OutcomeUnknown as unknown:
            if isinstance(op, Consume) and isinstance(unknown, PeerLost):
                return None  # nothing was delivered: ask the next leader, or this one again
            return Delivered(unknown_outcome("No answer from the owner"))
        if asked.answer is None:
            return None
        leased = isinstance(op, Consume) and asked.answer.status == 200
        return Delivered(asked.answer, asked.undo if leased else None)

    async def _owner_changed(self, timeout_s: float) -> None:
        await self._node.changes(timeout_s)

    # ── operations on several partitions ────────────────────────────────────────────────────────

    async def ack(
        self, ids: Sequence[str], receipt: str | None, forward: bool = True
    ) -> list[int] | Answer:
        """See `api.service.Service`."""
        its = shares(ids, receipt)
        asked = [self.ask(share.settle, forward) for share in its]
        answers = [await asked[0]] if len(asked) == 1 else await asyncio.gather(*asked)
        statuses = statuses_of(len(ids), zip(its, answers, strict=True))
        if isinstance(statuses, Answer):
            return statuses
        self._node.metrics.acked += statuses.count(200)
        return statuses

    async def configure(self, queue: str, changes: bytes, forward: bool = True) -> Answer:
        """See `api.service.Service`."""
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
        """See `api.service.Service`."""
        shown = await self.ask(Show(queue))
        if shown.status not in (200, 404):
            return shown
        target = msgspec.json.decode(shown.body, type=dict[str, Any])["settings"]["dead_letter"]
        if target is None:
            return await self.ask(Redrive(queue, None, most), forward)
        answer = await self.ask(Redrive(target, queue, most), forward)
        if answer.status == 200 and not msgspec.json.decode(answer.body)["messages"]:
            # Nothing of its own died: perhaps it is where others bury theirs.
            peeked = await self.ask(Peek(queue, 1))
            if peeked.status == 200 and any(
                "source_id" in message for message in msgspec.json.decode(peeked.body)["messages"]
            ):
                return await self.ask(Redrive(queue, None, most), forward)
        return answer

    def settings_here(self, queue: str) -> Settings | None:
        """See `api.service.Service`."""
        node = self._node
        leader = node.leaders.get(_partition_of(queue))
        if leader is None or node.stopping or not node.may_serve(leader.partition):
            return None
        delivery = leader.machine.queues
        return delivery.settings(queue) if delivery.exists(queue) else None

    async def show(self, queue: str) -> Answer:
        """See `api.service.Service`."""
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

    async def queues(self) -> dict[str, object]:
        """See `api.service.Service`."""
        node = self._node
        others = [p for p in node.addresses if p != node.config.position]
        answers = await asyncio.gather(*(self._queues_of(position) for position in others))
        found = {str(q["queue"]): q for q in msgspec.json.decode(
            msgspec.json.encode(list(self.queues_here())), type=list[dict[str, Any]])}  # fmt: skip
        for queues in answers:
            found |= {str(q["queue"]): q for q in queues or ()}
        for figures in found.values():
            figures["dead"] = _held(found.get(figures["settings"]["dead_letter"], {}))
            figures |= self._where(figures["partition"])
        absent = [p for p in range(PARTITIONS) if node.replicator.leader(p) is None]
        complete = not absent and None not in answers
        return {"queues": [found[name] for name in sorted(found)], "complete": complete}

    async def _queues_of(self, position: int) -> list[dict[str, Any]] | None:
        try:
            asked = await self.forwards.ask(position, ListQueues(), FORWARD_S)
        except (NotSent, OutcomeUnknown):
            return None
        if asked.answer is None or asked.answer.status != 200:
            return None
        return msgspec.json.decode(asked.answer.body, type=list[dict[str, Any]])

    def queues_here(self) -> Iterator[dict[str, Any]]:
        """See `api.service.Service`."""
        for leader in list(self._node.leaders.values()):
            yield from map(leader.figures, leader.machine.queues.queue_names())

    # ── about the node ──────────────────────────────────────────────────────────────────────────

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
        """See `api.service.Service`."""
        node = self._node
        ring = node.replicator.ring
        owners = (node.replicator.leader(p) for p in range(PARTITIONS))
        owned = Counter(position for position in owners if position is not None)
        one = [_partition_of(queue)] if queue is not None else range(PARTITIONS)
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
        """See `api.service.Service`."""
        node = self._node
        return {
            "id": node.config.node_id,
            "addr": str(node.config.addr),
            "position": node.config.position,
            "ring_version": node.replicator.ring.version,
            "left": node.membership.departed,
            "ready": self.not_ready_because() is None,
            "incarnation": node.incarnation,
            "cluster_ms": node.cluster_ms(),
            "owned_partitions": len(node.leaders),
            "peers_connected": node.metrics.peers_connected,
            "messages": sum(h.machine.queues.held for h in node.leaders.values()),
            "message_memory_bytes": node.memory.used,
            "disk": node.store.trouble.value if node.store.trouble else "ok",
            "storage": node.store.figures(),
        }

    def metrics_json(self) -> object:
        """See `api.service.Service`."""
        return self._measured().as_json()

    def metrics_prometheus(self) -> bytes:
        """See `api.service.Service`."""
        return self._measured().as_prometheus()

    def _measured(self) -> Metrics:
        self._node.links.measure(self._node.metrics)
        return self._node.metrics

    def not_ready_because(self) -> str | None:
        """See `api.service.Service`."""
        if self._node.stopping:
            return "stopping"
        if self._node.membership.departed:
            return "this node has left the cluster"
        if not self._ownerless_since:
            return None
        now_s = asyncio.get_running_loop().time()
        absent = sum(now_s - since > HANDOVER_S for since in self._ownerless_since.values())
        if not absent:
            return None
        missing = self._missing_founders()
        return f"{absent} of {PARTITIONS} partitions have no owner" + (
            f"; a new cluster waits for {', '.join(missing)}" if missing else ""
        )

    def _missing_founders(self) -> list[str]:
        """Who has to come before a cluster that this node knows nothing of can be founded."""
        node = self._node
        ring = node.replicator.ring
        states = node.store.states
        if ring.version > 1 or any(states[p].current_epoch for p in self._ownerless_since):
            return []
        absent = set(node.addresses) - node.links.connected - {node.config.position}
        return [node.addresses[p] for p in sorted(absent)]

    async def change_ring(self, join: bool, addr: str) -> Answer:
        """See `api.service.Service`."""
        answer = await self.ask(ChangeRing(join, addr))
        if answer.status in (200, 202):
            await self._node.membership.heard_of(answer)
        return answer

    @property
    def every_partition_is_served(self) -> bool:
        """As of the last look."""
        return not self._ownerless_since

    def watch_owners(self, now_s: float) -> None:
        """Note which partitions are without a leader, and since when. A planned hand-over leaves
        one alone for a moment: that is no reason to send clients away."""
        node = self._node
        since = self._ownerless_since
        for p in range(PARTITIONS):
            owner = node.replicator.leader(p)
            here = owner == node.config.position
            if owner is None or (here and (p not in node.leaders or not node.may_serve(p))):
                since.setdefault(p, now_s)
            else:
                since.pop(p, None)
                node.commentary.leads(p, owner)
        if node.config.classroom:
            node.commentary.count_down(now_s)


def target_of(op: Operation) -> int | None:
    """The partition that an operation belongs to."""
    if isinstance(op, Settle | SettleRuns | Nack | Extend):
        return op.partition
    match op:
        case ListQueues():
            return None
        case ChangeRing():
            return RING_PARTITION
        case _:
            return _partition_of(op.queue)


def _held(figures: dict[str, Any]) -> int:
    return sum(int(figures.get(key, 0)) for key in ("ready", "in_flight", "delayed"))
