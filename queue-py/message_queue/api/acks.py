"""Ack handling that `POST /ack` and `/stream` share.

The IDs in one request can belong to different partitions. This module groups them by partition,
sends the groups concurrently, and combines the results into one response.

Only a leader knows whether a message has a group, and so whether its ack needs a receipt. It
rejects a whole operation if such a receipt is missing. A request that omits receipts therefore
shares no operation with other requests. If it spans partitions, a dry run comes first, so that a
rejected request changes nothing.

A consumer that waits for the response to each ack costs the leader one read and one write per
message. The kernel then takes a fifth of the leader's time, and leasing and rendering the next
message about as much. RabbitMQ does not confirm acks, so its consumers transfer several messages
per system call. A consumer of this queue gets the same benefit by not waiting for each response.
"""

import logging
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import msgspec
from msgspec.structs import replace

from message_queue.api import frames
from message_queue.api.frames import AckItem
from message_queue.api.schemas import AckFields
from message_queue.core.ids import message_id, parse_batch_receipt, parse_id, parse_ids, tag_lsn
from message_queue.core.operations import (
    MAX_BATCH,
    MAX_RUNS,
    QueuePatterns,
    Response,
    Run,
    Settle,
    SettleRuns,
    ack_statuses_decoder,
    settled_runs_decoder,
)
from message_queue.core.placement.ring import PARTITIONS
from message_queue.metrics import Metrics
from message_queue.node.responses import ONE_ACKED, error_response
from message_queue.node.service import NodeService
from message_queue.vendor.nodekit.http.errors import ApiError

log = logging.getLogger(__name__)

MOVED = -409
"""The internal status of an ack that is rejected because the message became a dead letter."""
STATUS_NAMES: Mapping[int, str] = {
    200: "acknowledged",
    404: "not found",
    409: "overtaken",
    MOVED: "overtaken",
}
SINGLE_ACK_RESPONSES: Mapping[int, Response] = {
    200: Response(200, b'{"status":"acknowledged"}'),
    404: error_response(404, "Message not found"),
    409: error_response(409, "Receipt overtaken by another delivery"),
    MOVED: error_response(409, "Message was moved to another queue"),
}


class PendingAck(msgspec.Struct, eq=False):
    """An ack request that is waiting for the status of each of its IDs."""

    ids: Sequence[str]
    receipts: Sequence[str | None]
    is_batch: bool
    """Whether the client sent a list of IDs and expects a list of results."""
    done: Callable[[Response], None]
    """Called exactly once with the response, possibly before `settle` returns."""
    statuses: dict[int, int] = {}
    """The status of each ID, by its index in `ids`."""
    request_id: str = "on a stream"
    queues: QueuePatterns = None
    """The queues whose messages the caller may ack."""
    failure: Response | None = None
    """The first error response from a leader, which fails the whole request."""

    def set_status(self, index: int, status: int) -> None:
        """Record the status of one ID, and respond once every ID has a status."""
        self.statuses[index] = status
        if len(self.statuses) < len(self.ids):
            return
        if self.failure is not None:
            self.done(self.failure)
        elif self.is_batch:
            results = [
                {"message_id": id_text, "status": STATUS_NAMES[self.statuses[position]]}
                for position, id_text in enumerate(self.ids)
            ]
            self.done(Response(200, msgspec.json.encode({"results": results})))
        else:
            self.done(SINGLE_ACK_RESPONSES[status])


type _Slots = list[tuple[PendingAck, int]]
"""For each message of an operation, the request that contains its ID, and its index there."""
type _PartitionGroup = tuple[list[int], list[str | None], _Slots]
"""The acks for one partition: parallel lists of log sequence numbers (LSNs), receipts and slots."""


def settle(
    acks: list[PendingAck], service: NodeService, metrics: Metrics, forward: bool = True
) -> None:
    """Send acks to their leaders, combining those for the same partition into one operation."""
    ack = acks[0]
    if (
        len(acks) == len(ack.ids) == 1
        and (parsed := parse_id(ack.ids[0]))
        and parsed[0] < PARTITIONS
    ):
        # Fast path for the common case of a single ID, which needs no grouping. `parsed` is the
        # ID's partition and LSN.
        operation = Settle(parsed[0], (parsed[1],), (ack.receipts[0],), queues=ack.queues)
        service.begin(operation, partial(_on_single_result, ack, metrics), forward)
        return

    def send(operations: list[tuple[Settle, _Slots]]) -> None:
        for operation, slots in operations:
            service.begin(operation, partial(_on_results, slots, metrics), forward)

    send(_build_operations([ack for ack in acks if None not in ack.receipts]))
    for ack in [ack for ack in acks if None in ack.receipts]:
        operations = _build_operations([ack])
        if len(operations) <= 1:
            send(operations)
            continue
        dry_run = _DryRun(len(operations), partial(send, operations), ack.done)
        for operation, _ in operations:
            service.begin(replace(operation, is_dry_run=True), dry_run.on_response, forward)


class _DryRun(msgspec.Struct):
    """The check of a request by several leaders. Exactly one of the two callbacks is called."""

    remaining: int
    """The number of leaders that have not accepted their part. It stays positive after an error."""
    on_accepted: Callable[[], None]
    on_rejected: Callable[[Response], None] | None
    """None after it has been called."""

    def on_response(self, response: Response) -> None:
        if response.status == 200:
            self.remaining -= 1
            if not self.remaining:
                self.on_accepted()
        elif self.on_rejected is not None:
            on_rejected, self.on_rejected = self.on_rejected, None
            on_rejected(response)


def _build_operations(acks: list[PendingAck]) -> list[tuple[Settle, _Slots]]:
    """Group acks into operations. An ID that no node can have issued receives its status now."""
    groups: dict[tuple[int, QueuePatterns], _PartitionGroup] = defaultdict(lambda: ([], [], []))
    parsed_ids = iter(parse_ids([id_text for ack in acks for id_text in ack.ids]))
    for ack in acks:
        for index, receipt in enumerate(ack.receipts):
            parsed = next(parsed_ids)
            if parsed is None or parsed[0] >= PARTITIONS:
                ack.set_status(index, 404)
                continue
            partition, lsn = parsed
            lsns, receipts, slots = groups[partition, ack.queues]
            lsns.append(lsn)
            receipts.append(receipt)
            slots.append((ack, index))
    operations = []
    for (partition, queues), (lsns, receipts, slots) in groups.items():
        for start in range(0, len(lsns), MAX_BATCH):
            part = slice(start, start + MAX_BATCH)
            operation = Settle(partition, tuple(lsns[part]), tuple(receipts[part]), queues=queues)
            operations.append((operation, slots[part]))
    return operations


def _on_single_result(ack: PendingAck, metrics: Metrics, response: Response) -> None:
    if response is ONE_ACKED:
        metrics.acked += 1
        ack.set_status(0, 200)
    else:
        _on_results([(ack, 0)], metrics, response)


def _on_results(slots: _Slots, metrics: Metrics, response: Response) -> None:
    """Distribute a leader's results to the requests in `slots`.

    This must not raise, because the leader calls it while it completes a whole batch.
    """
    if response.status == 200:
        try:
            result = ack_statuses_decoder.decode(response.body)
        except msgspec.MsgspecError:
            log.exception("unexpected error in an ack (request %s)", slots[0][0].request_id)
            response = error_response(500, "Internal error", definite=False)
    if response.status != 200:
        for ack, index in slots:
            ack.failure = response if ack.failure is None else ack.failure
            ack.set_status(index, response.status)
        return
    metrics.acked += result.statuses.count(200)
    moved = frozenset(result.moved)
    for position, (ack, index) in enumerate(slots):
        ack.set_status(index, MOVED if position in moved else result.statuses[position])


def build_pending_ack(
    fields: AckFields, done: Callable[[Response], None], queues: QueuePatterns
) -> PendingAck:
    """Convert an ack that lists message IDs. Raise `ApiError` (400) if it is invalid."""
    if fields.message_ids is None:
        if fields.message_id is None:
            raise ApiError(400, "Missing field", field="message_id")
        if fields.receipts is not None:
            raise ApiError(400, "Invalid field", field="receipts", detail="Requires message_ids")
        return PendingAck((fields.message_id,), (fields.receipt,), False, done, queues=queues)
    if fields.message_id is not None:
        detail = "Cannot be combined with message_id"
        raise ApiError(400, "Invalid field", field="message_ids", detail=detail)
    if fields.receipt is not None:
        detail = "Requires a single message_id. With message_ids, send receipts"
        raise ApiError(400, "Invalid field", field="receipt", detail=detail)
    receipts = fields.receipts or [None] * len(fields.message_ids)
    if len(receipts) != len(fields.message_ids):
        detail = "Expected one receipt for each of message_ids"
        raise ApiError(400, "Invalid field", field="receipts", detail=detail)
    return PendingAck(fields.message_ids, receipts, True, done, queues=queues)


def parse_delivery_ack(item: AckItem, queues: QueuePatterns) -> SettleRuns:
    """Convert a stream ack of a whole delivery into an operation.

    The delivery's receipt lists runs of consecutive messages in one partition.

    Raises:
        ApiError: 400 if the item is invalid, or 404 if its receipt cannot belong to a delivery.
    """
    for field in ("message_id", "message_ids", "receipt", "receipts"):
        if getattr(item, field) is not None:
            detail = "Cannot be combined with delivery"
            raise ApiError(400, "Invalid field", field=field, detail=detail)
    parsed = parse_batch_receipt(item.delivery or "")
    if parsed is None:
        raise ApiError(404, "Delivery not found")
    partition, runs = parsed
    message_count = sum(count for _, count, _, _ in runs)
    if partition >= PARTITIONS or len(runs) > MAX_RUNS or message_count > MAX_BATCH:
        raise ApiError(404, "Delivery not found")
    return SettleRuns(
        partition,
        tuple([Run(first, count, f"{epoch}.{attempt}") for first, count, epoch, attempt in runs]),
        queues,
    )


def delivery_ack_response(partition: int, response: Response) -> tuple[int, Response]:
    """Return the number of messages that a delivery ack settled, and the client's response."""
    if response.status != 200:
        return 0, response
    settled = settled_runs_decoder.decode(response.body)
    if not (settled.overtaken or settled.unknown):
        return settled.acknowledged, SINGLE_ACK_RESPONSES[200]
    lsns = list(map(tag_lsn, settled.overtaken + settled.unknown, settled.tags, strict=False))
    if settled.unknown:
        failed_lsns, details_key = lsns[len(settled.overtaken) :], "unknown"
        error = ApiError(404, "Message not found")
    else:
        failed_lsns, details_key = lsns, "overtaken"
        error = ApiError(409, "Receipt overtaken by another delivery")
    error.details[details_key] = [message_id(partition, lsn) for lsn in failed_lsns]
    error.details["acknowledged"] = settled.acknowledged
    return settled.acknowledged, frames.error_response(error)
