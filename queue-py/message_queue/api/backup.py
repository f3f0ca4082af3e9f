"""The routes for backup and restore, which `message-queue backup` and `restore` use.

Neither route keeps state on a node, so each request can go to any node and can be repeated.

A backup reads the partitions one after another while clients keep working. A message can move from
an unread partition to one that was already read, as a dead letter or from a topic. The backup
therefore makes several *passes*, each of which reads what was stored since the previous one.

The client omits a pending copy that has reached its queue by the last pass (`cli/backup_pages.py`).
Such a copy can become a dead letter before that pass reads it. An extra pass therefore follows,
which reads only dead letters.

That pass skips redriven messages, whose records look like those of new copies. The queues'
positions in their topics are separate fields of a page, so they affect neither the file format nor
the commands of earlier releases.

A backup is logical, so it fits a cluster of any size. A consistent snapshot across partitions would
have to stop acks or keep acked bodies, and delivery is at least once anyway. A restore uses the
transfers of topics, with each record's number as its position.
"""

import asyncio
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta, Struct

from message_queue.api.schemas import (
    SettingsBody,
    check_name,
    decode_json,
    read_query,
    to_api_error,
)
from message_queue.api.topics import check_filter
from message_queue.clock import wall_ms
from message_queue.core.backup_records import (
    BackupPage,
    BackupRecord,
    QueueRecord,
    TopicRecord,
)
from message_queue.core.delivery.inbox import RESTORE_SOURCE
from message_queue.core.ids import WireLsn, lsn_from_wire
from message_queue.core.kept_retention import KeptRetention, find_kept_retention
from message_queue.core.operations import (
    MAX_BATCH,
    Configure,
    ConfigureTopic,
    Export,
    ExportPage,
    NewMessage,
    Response,
    ShowQueue,
    Subscribe,
    TopicPosition,
    Transfer,
)
from message_queue.core.placement.ring import PARTITIONS
from message_queue.core.sequence_sets import Count
from message_queue.node.partition.dead_letters import Provenance
from message_queue.node.service import NodeService
from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.http.request import Request
from message_queue.vendor.nodekit.http.routes import Route

PASSES: Final = 4
"""A backup finds a message even if it moves three times, each time just ahead of the reading."""
PAGE_BYTES: Final = 1 << 20
PAGE_TIME_S: Final = 0.5
MAX_RESTORE_BYTES: Final = 48 << 20
"""The size limit of a restore request. It allows for the escaping of one large message."""


class BackupQuery(Struct, frozen=True, forbid_unknown_fields=True):
    """The query of `GET /admin/backup`.

    Attributes:
        after: The `next` value of the previous page, or empty for the first page. Example: ""
    """

    after: Annotated[str, Meta(max_length=2048)] = ""


class RestoreBody(Struct, frozen=True, forbid_unknown_fields=True):
    """Consecutive records of a backup.

    Attributes:
        run: A random number for the whole restore. Example: 4711
        offset: The number of records that the run has sent before these. Example: 0
        records: The records, in the order of the backup. Example:
            [{"type": "message", "queue": "jobs", "body": "1"}]
    """

    run: Count
    offset: Count
    records: Annotated[list[BackupRecord], Meta(max_length=MAX_BATCH)]


class Restored(Struct, frozen=True):
    """The result of a restore request.

    Attributes:
        status: The result of the request. Example: "restored"
        expired: The number of messages that were skipped because their TTL had ended. Example: 0
        kept_retentions: The existing queues whose retention is longer than that of their record.
    """

    status: str
    expired: int
    kept_retentions: list[KeptRetention]


class _Cursor(Struct, array_like=True):
    step: Annotated[int, Meta(ge=0, lt=PASSES * PARTITIONS)]
    """The number of partitions that have been read, in all passes together."""
    upto: WireLsn
    """The LSN at which the current pass over the current partition ends, or 0 at its start."""
    positions: Annotated[list[WireLsn], Meta(min_length=PARTITIONS, max_length=PARTITIONS)]
    after_queue: str = ""
    only_dead_letters: bool = False
    """Whether this is the extra pass, which repeats the steps of the last pass."""

    def advance(self, page: ExportPage) -> None:
        """Move past a page of the current partition."""
        self.positions[self.step % PARTITIONS] = page.position
        self.upto, self.after_queue = page.upto, page.after_queue
        if lsn_from_wire(page.position) >= lsn_from_wire(page.upto):
            self.step, self.upto = self.step + 1, 0
        if self.step == PASSES * PARTITIONS and not self.only_dead_letters:
            self.step, self.only_dead_letters = self.step - PARTITIONS, True


class _Provenance(Provenance, frozen=True, forbid_unknown_fields=True):
    """The only fields that a restore may add to those of a delivery."""


_restore_decoder = msgspec.json.Decoder(RestoreBody)
_page_decoder = msgspec.msgpack.Decoder(ExportPage)
_TEXT_DECODERS: Final[dict[str, msgspec.json.Decoder[Any]]] = {
    "body": msgspec.json.Decoder(msgspec.Raw),
    "headers": msgspec.json.Decoder(dict[str, msgspec.Raw]),
    "origin": msgspec.json.Decoder(_Provenance),
}


class BackupHandlers:
    """The request handlers. Their names are the operation IDs in `/openapi.json`."""

    def __init__(self, service: NodeService) -> None:
        self._service = service

    async def backup(self, request: Request) -> None:
        """Handle `GET /admin/backup`."""
        cursor = _decode_cursor(read_query(request.target, BackupQuery).after)
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + PAGE_TIME_S
        records: list[msgspec.Raw] = []
        copies: dict[int, TopicPosition] = {}
        received: list[TopicPosition] = []
        size = 0
        while cursor.step < PASSES * PARTITIONS and size < PAGE_BYTES and loop.time() < deadline_s:
            partition = cursor.step % PARTITIONS
            export = Export(
                partition,
                cursor.positions[partition],
                cursor.upto,
                cursor.after_queue,
                cursor.only_dead_letters,
            )
            page = _page_decoder.decode(_require_success(await self._service.execute(export)).body)
            copies |= {len(records) + index: item for index, item in page.copies.items()}
            received += page.received
            records += map(msgspec.Raw, page.records)
            size += sum(map(len, page.records))
            cursor.advance(page)
        body: dict[str, object] = {"records": records, "copies": copies, "received": received}
        if cursor.step < PASSES * PARTITIONS:
            body["next"] = urlsafe_b64encode(msgspec.msgpack.encode(cursor)).decode()
        request.respond(msgspec.json.encode(body))

    async def restore(self, request: Request) -> None:
        """Handle `POST /admin/restore`."""
        body = decode_json(request.body, _restore_decoder)
        for record in body.records:
            _check_record(record)
        now_ms, expired = wall_ms(), 0
        by_queue: dict[str, dict[int, NewMessage]] = {}
        kept_retentions: list[KeptRetention] = []
        for position, record in enumerate(body.records, body.offset + 1):
            if isinstance(record, TopicRecord):
                await self._declare_topic(record)
            elif isinstance(record, QueueRecord):
                if (kept := await self._declare_queue(record)) is not None:
                    kept_retentions.append(kept)
            elif (message := record.to_message(now_ms)) is None:
                expired += 1
            else:
                by_queue.setdefault(record.queue, {})[position] = message
        transfers = [
            Transfer(
                queue,
                RESTORE_SOURCE,
                body.run,
                tuple(messages),
                tuple(messages.values()),
                ignores_limit=True,
            )
            for queue, messages in by_queue.items()
        ]
        for response in await asyncio.gather(*map(self._service.execute, transfers)):
            _require_success(response)
        request.respond(msgspec.json.encode(Restored("restored", expired, kept_retentions)))

    async def _declare_queue(self, record: QueueRecord) -> KeptRetention | None:
        settings = record.settings
        stats = await self._service.execute(ShowQueue(record.queue, with_configured=True))
        if stats.status != 404:
            _require_success(stats)
        if (kept := find_kept_retention(stats, settings.retention_ms)) is not None:
            settings = msgspec.structs.replace(settings, retention_ms=kept.retention_ms)
        # Skip the check for dead-letter cycles. A queue that is not restored yet has default
        # settings, which can form a cycle that the complete backup does not have.
        configure = Configure(record.queue, msgspec.json.encode(settings))
        _require_success(await self._service.execute(configure))
        return kept

    async def _declare_topic(self, record: TopicRecord) -> None:
        service = self._service
        _require_success(await service.execute(ConfigureTopic(record.topic, {**record.attributes})))
        subscribes = [Subscribe(record.topic, *item) for item in record.subscriptions.items()]
        for response in await asyncio.gather(*map(service.execute, subscribes)):
            _require_success(response)


def _require_success(response: Response) -> Response:
    if response.status >= 400:
        raise to_api_error(response)
    return response


def _decode_cursor(text: str) -> _Cursor:
    if not text:
        return _Cursor(0, 0, [0] * PARTITIONS)
    try:
        return msgspec.msgpack.decode(urlsafe_b64decode(text), type=_Cursor)
    except ValueError, msgspec.MsgspecError:
        detail = "Expected the `next` value of the previous page"
        raise ApiError(400, "Invalid field", field="after", detail=detail) from None


def _check_record(record: BackupRecord) -> None:
    """Apply the checks of the ordinary routes to a record. Raise `ApiError` (400) if one fails."""
    if isinstance(record, TopicRecord):
        check_name(record.topic, "topic")
        for queue, subscription in record.subscriptions.items():
            check_name(queue, "queue")
            check_filter(subscription.filter)
        return
    check_name(record.queue, "queue")
    if isinstance(record, QueueRecord):
        check_name(record.settings.dead_letter or "", "dead_letter")
        if record.settings.dead_letter == record.queue:
            raise ApiError(400, "Dead letter cycle", field="dead_letter", path=[record.queue] * 2)
        native_settings = msgspec.structs.replace(
            record.settings, sqs=msgspec.UNSET, max_deliveries_chosen=msgspec.UNSET
        )
        decode_json(msgspec.json.encode(native_settings), msgspec.json.Decoder(SettingsBody))
        return
    check_name(record.group_id or "", "group_id")
    for field, decoder in _TEXT_DECODERS.items():
        text = getattr(record, field)
        try:
            if text is not None:
                decoder.decode(text)
        except (msgspec.MsgspecError, RecursionError) as error:
            raise ApiError(400, "Invalid field", field=field, detail=str(error)) from None


def backup_routes(handlers: BackupHandlers) -> tuple[Route, ...]:
    """Return the routes for backup and restore."""
    return (
        Route(
            "GET",
            "/admin/backup",
            handlers.backup,
            "Read one page of a backup of all queues, topics and messages",
            "admin",
            query=BackupQuery,
            response_types=(BackupPage,),
            responses={200: "OK", 400: "Invalid request", 503: "No quorum"},
            description="Follow `next` until a page has none. Each request can go to any node and "
            "can be repeated. `message-queue backup` writes the records to a file.",
        ),
        Route(
            "POST",
            "/admin/restore",
            handlers.restore,
            "Store records from a backup",
            "admin",
            body=RestoreBody,
            response_types=(Restored,),
            responses={
                200: "Stored on a majority",
                400: "Invalid request",
                409: "A topic has too many subscriptions",
                429: "Node is full",
                503: "No quorum",
                507: "Disk full",
            },
            description="Send the records of a backup in order, one request at a time. A request "
            "that repeats `run` and `offset` stores no message twice. An existing queue keeps its "
            "retention if that is longer than the record's.",
            body_example={
                "run": 4711,
                "offset": 0,
                "records": [{"type": "message", "queue": "jobs", "body": "1"}],
            },
            max_body_bytes=MAX_RESTORE_BYTES,
        ),
    )
