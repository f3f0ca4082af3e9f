"""The SQS actions that create, list, describe, configure, tag, purge and delete queues."""

from collections.abc import Mapping
from time import time
from typing import Any, Final

import msgspec

from message_queue.core.delivery.message import Settings, default_settings
from message_queue.core.operations import Purge
from message_queue.sqs import attributes, protections
from message_queue.sqs.action_group import ActionGroup
from message_queue.sqs.errors import (
    SqsError,
    check_range,
    invalid_parameter,
    invalid_value,
    missing_parameter,
    require_ok,
)
from message_queue.sqs.messages import arn
from message_queue.sqs.paging import split_page
from message_queue.sqs.request import SqsRequest
from message_queue.sqs.schemas import (
    CreateQueue,
    GetQueueAttributes,
    GetQueueUrl,
    ListDeadLetterSourceQueues,
    ListQueuesRequest,
    QueueParams,
    SetQueueAttributes,
    TagQueue,
    UntagQueue,
)

MAX_LIST_RESULTS: Final = 1000


class QueueActions(ActionGroup):
    """Handlers for the actions that manage queues."""

    async def create(self, request: SqsRequest, params: CreateQueue) -> None:
        """Handle `CreateQueue`. It also succeeds if the queue exists with equal attributes."""
        name, requested = request.require(params.QueueName), attributes.normalize(params.Attributes)
        attributes.check_queue_name(name, requested)
        attributes.validate(name, requested)
        tags = attributes.prepare_tags(f"queue {name}", params.tags)
        now_s = int(time())
        changes = attributes.to_settings_changes(requested, now_s)
        changes["sqs"] |= {attributes.CREATED_KEY: str(now_s), **tags}
        stats = await self._cache.find(name)
        if stats is None:
            changes = {**attributes.NEW_QUEUE_SETTINGS, **changes}
        elif stats.get("configured") and not request.is_admin:
            # Changing a queue that has stored settings needs `admin`, as in `SetQueueAttributes`.
            _check_conflict(requested, attributes.from_stats(stats, request.region))
            changes = {}
        elif requested and msgspec.convert(stats["settings"], Settings) == default_settings(name):
            # The queue has no settings of its own, so it receives the requested attributes. The
            # default retention period is omitted, because it would expire existing messages.
            if not stats.get("configured"):
                changes = {**attributes.NEW_QUEUE_SETTINGS, "retention_ms": None, **changes}
        else:
            _check_conflict(requested, attributes.from_stats(stats, request.region))
            # A queue from the native API keeps its settings. Storing the SQS properties makes the
            # queue permanent even if it was created by its first message.
            is_stored = attributes.CREATED_KEY in (stats["settings"].get("sqs") or {})
            changes = {} if is_stored else {"sqs": changes["sqs"]}
        is_change = (
            stats is None
            or bool(tags)
            or attributes.changes_queue(requested, stats, request.region)
        )
        if changes and request.may_store("write", is_change=is_change):
            stored = attributes.from_stats(stats, request.region) if stats else {}
            attributes.check_change(requested, stored)
            await self._apply_changes(request, name, changes)
        request.respond({"QueueUrl": request.queue_url(name)})

    async def get_url(self, request: SqsRequest, params: GetQueueUrl) -> None:
        """Handle `GetQueueUrl`."""
        await self._cache.stats(request.require(params.QueueName))
        request.respond({"QueueUrl": request.queue_url(params.QueueName)})

    async def list_queues(self, request: SqsRequest, params: ListQueuesRequest) -> None:
        """Handle `ListQueues`."""
        targets = await self._cache.dead_letter_queues()
        names = [name for name in targets if name.startswith(params.QueueNamePrefix)]
        request.respond(
            _build_page(request, "QueueUrls", names, params.MaxResults, params.NextToken)
        )

    async def list_sources(self, request: SqsRequest, params: ListDeadLetterSourceQueues) -> None:
        """Handle `ListDeadLetterSourceQueues`."""
        queue = request.queue_name(params.QueueUrl)
        await self._cache.stats(queue)
        targets = await self._cache.dead_letter_queues()
        names = [name for name, target in targets.items() if target == queue]
        page = _build_page(request, "queueUrls", names, params.MaxResults, params.NextToken)
        request.respond({"queueUrls": [], **page})

    async def get_attributes(self, request: SqsRequest, params: GetQueueAttributes) -> None:
        """Handle `GetQueueAttributes`."""
        stats = await self._cache.stats(request.queue_name(params.QueueUrl))
        all_attributes = attributes.from_stats(stats, request.region)
        result = attributes.select(all_attributes, params.AttributeNames)
        request.respond({"Attributes": result} if result else {})

    async def set_attributes(self, request: SqsRequest, params: SetQueueAttributes) -> None:
        """Handle `SetQueueAttributes`."""
        queue = request.queue_name(params.QueueUrl)
        stats = await self._cache.stats(queue)
        requested = attributes.normalize(params.Attributes)
        attributes.validate(queue, requested)
        if "FifoQueue" in requested and not queue.endswith(".fifo"):
            raise attributes.unknown_attribute("FifoQueue")
        is_change = attributes.changes_queue(requested, stats, request.region)
        if request.may_store("admin", is_change=is_change):
            attributes.check_change(requested, attributes.from_stats(stats, request.region))
            changes = attributes.to_settings_changes(requested, int(time()))
            await self._apply_changes(request, queue, changes)
        request.respond({})

    async def _apply_changes(
        self, request: SqsRequest, queue: str, changes: Mapping[str, Any]
    ) -> None:
        if changes.get("dead_letter") is not None:
            await self._check_dead_letter_target(request, queue, changes["dead_letter"])
        protections.warn_if_requested(f"queue {queue}", changes.get("sqs", {}))
        require_ok(await self._service.configure(queue, msgspec.json.encode(changes)))
        self._cache.invalidate(queue)

    async def _check_dead_letter_target(self, request: SqsRequest, queue: str, target: str) -> None:
        """Raise `SqsError` unless `queue` may use `target` as its dead-letter queue."""
        stats = await self._cache.find(request.require(target))
        if stats is None:
            raise invalid_value(target, "RedrivePolicy", "Dead letter target does not exist.")
        if queue.endswith(".fifo") != target.endswith(".fifo"):
            reason = "Dead-letter queue must be same type of queue as the source."
            raise invalid_value(target, "RedrivePolicy", reason)
        sqs_settings = stats["settings"].get("sqs") or {}
        allow_policy = attributes.parse_redrive_allow_policy(
            sqs_settings.get("RedriveAllowPolicy", "")
        )
        sources = set(map(attributes.queue_from_arn, allow_policy.sourceQueueArns or ()))
        if allow_policy.redrivePermission != "allowAll" and queue not in sources:
            reason = f"Queue {arn(target, request.region)} does not allow {queue} to redrive to it."
            raise invalid_value(target, "RedrivePolicy", reason)

    # --- Tags -------------------------------------------------------------------------------------

    async def list_tags(self, request: SqsRequest, params: QueueParams) -> None:
        """Handle `ListQueueTags`."""
        stats = await self._cache.stats(request.queue_name(params.QueueUrl))
        tags = attributes.tags_in(stats["settings"].get("sqs") or {})
        request.respond({"Tags": tags} if tags else {})

    async def tag(self, request: SqsRequest, params: TagQueue) -> None:
        """Handle `TagQueue`."""
        queue = request.queue_name(params.QueueUrl)
        stats = await self._cache.stats(queue)
        if not params.Tags:
            raise missing_parameter("Tags")
        existing = attributes.tags_in(stats["settings"].get("sqs") or {})
        # Check the limits for the combined tags.
        attributes.prepare_tags(f"queue {queue}", {**existing, **params.Tags})
        await self._change_tags(
            request, stats, attributes.prepare_tags(f"queue {queue}", params.Tags)
        )
        request.respond({})

    async def untag(self, request: SqsRequest, params: UntagQueue) -> None:
        """Handle `UntagQueue`."""
        queue = request.queue_name(params.QueueUrl)
        stats = await self._cache.stats(queue)
        if not params.TagKeys:
            raise invalid_parameter("Tag keys must be between 1 and 128 characters in length.")
        removals = dict.fromkeys((attributes.TAG_PREFIX + key for key in params.TagKeys), None)
        await self._change_tags(request, stats, removals)
        request.respond({})

    async def _change_tags(
        self, request: SqsRequest, stats: Mapping[str, Any], changes: Mapping[str, str | None]
    ) -> None:
        is_change = attributes.differs(stats["settings"].get("sqs") or {}, changes)
        if request.may_store("admin", is_change=is_change):
            await self._apply_changes(request, stats["queue"], {"sqs": changes})

    # --- Purging and deleting ---------------------------------------------------------------------

    async def purge(
        self, request: SqsRequest, params: QueueParams, *, delete: bool = False
    ) -> None:
        """Handle `PurgeQueue`, or with `delete`, `DeleteQueue`."""
        queue = request.queue_name(params.QueueUrl)
        await self._cache.stats(queue)
        require_ok(await self._service.execute(Purge(queue, delete)))
        self._cache.invalidate(queue)
        request.respond({})


def _check_conflict(requested: Mapping[str, str], existing: Mapping[str, str]) -> None:
    """Raise `SqsError` if an existing queue has other attributes than the requested ones."""
    conflict = attributes.find_conflict(requested, existing)
    if conflict is not None:
        raise SqsError(
            "QueueNameExists",
            "A queue already exists with the same name and a different value for attribute "
            f"{conflict}",
        )


def _build_page(
    request: SqsRequest, field: str, names: list[str], limit: int | None, token: str
) -> dict[str, object]:
    """Return one page of the URLs of the queues in `names` that the caller may use."""
    check_range(limit, "MaxResults", 1, MAX_LIST_RESULTS)
    page, next_token = split_page(filter(request.covers, names), limit or MAX_LIST_RESULTS, token)
    result: dict[str, object] = {field: [request.queue_url(name) for name in page]} if page else {}
    # As in SQS, only a request with MaxResults receives a token.
    return result if limit is None else result | next_token
