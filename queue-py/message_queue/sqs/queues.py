"""The SQS actions that create, list, describe, configure, tag, purge and delete queues."""

from __future__ import annotations

import logging
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping
from time import time
from typing import Any, Final

import msgspec

from message_queue.api.service import Service
from message_queue.core.delivery.message import Settings, default_settings
from message_queue.core.operations import Purge
from message_queue.sqs import attributes
from message_queue.sqs.errors import SqsError, invalid, invalid_value, missing, refused
from message_queue.sqs.messages import arn
from message_queue.sqs.queue_cache import Known
from message_queue.sqs.request import Asked
from message_queue.sqs.schemas import (
    CreateQueue,
    GetQueueAttributes,
    GetQueueUrl,
    ListDeadLetterSourceQueues,
    ListQueuesRequest,
    OfQueue,
    SetQueueAttributes,
    TagQueue,
    UntagQueue,
)

log = logging.getLogger(__name__)

MOST_LISTED: Final = 1000
_encode: Final = msgspec.json.Encoder().encode


class Queues:
    """Handlers for the actions that manage queues."""

    def __init__(self, service: Service, known: Known) -> None:
        self._service = service
        self._known = known

    async def create(self, asked: Asked, wanted: CreateQueue) -> None:
        """Handle `CreateQueue`, which also succeeds if the queue exists with the same attributes."""
        name, given = wanted.QueueName, attributes.normalized(wanted.Attributes)
        attributes.check_queue_name(name, given)
        attributes.check(name, given)
        defaults = dict(attributes.NEW)
        try:
            figures = await self._known.figures(name)
        except SqsError as e:
            if e.shape != "QueueDoesNotExist":
                raise
        else:
            settings = msgspec.convert(figures["settings"], Settings)
            # A queue that was created by its first message has no attributes yet, so adopt it.
            if not given or settings != default_settings(name):
                wrong = attributes.differing(given, attributes.shown(figures, asked.region))
                if wrong is not None:
                    raise SqsError(
                        "QueueNameExists",
                        "A queue already exists with the same name and a different value for "
                        f"attribute {wrong}",
                    )
                asked.give({"QueueUrl": asked.url(name)})
                return
            # A retention period would expire the messages that it already holds.
            del defaults["retention_ms"]
        now_s = int(time())
        changes = {**defaults, **attributes.changes_of(given, now_s)}
        changes["sqs"] |= {attributes.CREATED: str(now_s), **_tags(name, wanted.tags)}
        await self._change(asked, name, given, changes)
        asked.give({"QueueUrl": asked.url(name)})

    async def url(self, asked: Asked, wanted: GetQueueUrl) -> None:
        """Handle `GetQueueUrl`."""
        await self._known.figures(wanted.QueueName)
        asked.give({"QueueUrl": asked.url(wanted.QueueName)})

    async def list(self, asked: Asked, wanted: ListQueuesRequest) -> None:
        """Handle `ListQueues`."""
        every = await self._known.dead_letter_queues()
        names = [name for name in every if name.startswith(wanted.QueueNamePrefix)]
        asked.give(_page(asked, "QueueUrls", names, wanted.MaxResults, wanted.NextToken))

    async def sources(self, asked: Asked, wanted: ListDeadLetterSourceQueues) -> None:
        """Handle `ListDeadLetterSourceQueues`."""
        queue = asked.queue(wanted.QueueUrl)
        await self._known.figures(queue)
        every = await self._known.dead_letter_queues()
        names = [name for name, target in every.items() if target == queue]
        page = _page(asked, "queueUrls", names, wanted.MaxResults, wanted.NextToken)
        asked.give({"queueUrls": [], **page})

    async def get_attributes(self, asked: Asked, wanted: GetQueueAttributes) -> None:
        """Handle `GetQueueAttributes`."""
        figures = await self._known.figures(asked.queue(wanted.QueueUrl))
        shown = attributes.shown(figures, asked.region)
        found = attributes.chosen(shown, wanted.AttributeNames)
        asked.give({"Attributes": found} if found else {})

    async def set_attributes(self, asked: Asked, wanted: SetQueueAttributes) -> None:
        """Handle `SetQueueAttributes`."""
        queue = asked.queue(wanted.QueueUrl)
        await self._known.figures(queue)
        given = attributes.normalized(wanted.Attributes)
        attributes.check(queue, given)
        if "FifoQueue" in given and not queue.endswith(".fifo"):
            raise attributes.unknown("FifoQueue")
        await self._change(asked, queue, given, attributes.changes_of(given, int(time())))
        asked.give({})

    async def _change(
        self, asked: Asked, queue: str, given: Mapping[str, str], changes: Mapping[str, Any]
    ) -> None:
        if given.get("RedriveAllowPolicy"):
            attributes.read_allowed(given["RedriveAllowPolicy"])
        if changes.get("dead_letter") is not None:
            await self._check_target(asked, queue, changes["dead_letter"])
        for name in attributes.WITHOUT_EFFECT:
            if given.get(name, "") not in ("", "false"):
                log.warning("queue %s: the attribute %s is stored but has no effect", queue, name)
        answer = await self._service.configure(queue, _encode(changes))
        if answer.status != 200:
            raise refused(answer)
        self._known.forget(queue)

    async def _check_target(self, asked: Asked, queue: str, target: str) -> None:
        """Raise `SqsError` unless `queue` may use `target` as its dead-letter queue."""
        try:
            figures = await self._known.figures(target)
        except SqsError as e:
            if e.shape != "QueueDoesNotExist":
                raise
            raise invalid_value(
                target, "RedrivePolicy", "Dead letter target does not exist."
            ) from None
        if queue.endswith(".fifo") != target.endswith(".fifo"):
            reason = "Dead-letter queue must be same type of queue as the source."
            raise invalid_value(target, "RedrivePolicy", reason)
        kept = figures["settings"].get("sqs") or {}
        allowed = attributes.read_allowed(kept.get("RedriveAllowPolicy", ""))
        sources = {attributes.queue_of(each) for each in allowed.sourceQueueArns}
        if allowed.redrivePermission != "allowAll" and queue not in sources:
            reason = f"Queue {arn(target, asked.region)} does not allow {queue} to redrive to it."
            raise invalid_value(target, "RedrivePolicy", reason)

    # --- Tags -------------------------------------------------------------------------------------

    async def tags(self, asked: Asked, wanted: OfQueue) -> None:
        """Handle `ListQueueTags`."""
        figures = await self._known.figures(asked.queue(wanted.QueueUrl))
        tags = attributes.tags_of(figures["settings"])
        asked.give({"Tags": tags} if tags else {})

    async def tag(self, asked: Asked, wanted: TagQueue) -> None:
        """Handle `TagQueue`."""
        queue = asked.queue(wanted.QueueUrl)
        figures = await self._known.figures(queue)
        if not wanted.Tags:
            raise missing("Tags")
        there = attributes.tags_of(figures["settings"])
        _tags(queue, {**there, **wanted.Tags})
        await self._change(asked, queue, {}, {"sqs": _tags(queue, wanted.Tags)})
        asked.give({})

    async def untag(self, asked: Asked, wanted: UntagQueue) -> None:
        """Handle `UntagQueue`."""
        queue = asked.queue(wanted.QueueUrl)
        await self._known.figures(queue)
        if not wanted.TagKeys:
            raise invalid("Tag keys must be between 1 and 128 characters in length.")
        gone = dict.fromkeys((attributes.TAG + key for key in wanted.TagKeys), None)
        await self._change(asked, queue, {}, {"sqs": gone})
        asked.give({})

    # --- Purging and deleting ---------------------------------------------------------------------

    async def purge(self, asked: Asked, wanted: OfQueue) -> None:
        """Handle `PurgeQueue`."""
        await self._end(asked, wanted, delete=False)

    async def delete(self, asked: Asked, wanted: OfQueue) -> None:
        """Handle `DeleteQueue`."""
        await self._end(asked, wanted, delete=True)

    async def _end(self, asked: Asked, wanted: OfQueue, *, delete: bool) -> None:
        queue = asked.queue(wanted.QueueUrl)
        await self._known.figures(queue)
        answer = await self._service.execute(Purge(queue, delete))
        if answer.status != 200:
            raise refused(answer)
        self._known.forget(queue)
        asked.give({})


def _tags(queue: str, tags: Mapping[str, str]) -> dict[str, str]:
    """Validate tags, and return them with the keys under which they are stored."""
    if len(tags) > attributes.MAX_TAGS:
        raise invalid(f"Too many tags added for queue {queue}.")
    for key, value in tags.items():
        if not 1 <= len(key) <= 128:
            raise invalid("Tag keys must be between 1 and 128 characters in length.")
        if len(value) > 256:
            raise invalid("Tag values must be between 0 and 256 characters in length.")
    return {attributes.TAG + key: value for key, value in tags.items()}


def _page(
    asked: Asked, field: str, names: list[str], most: int | None, token: str
) -> dict[str, object]:
    """Return one page of queue URLs, sorted by name and starting after the name in `token`."""
    if most is not None and not 1 <= most <= MOST_LISTED:
        raise invalid_value(most, "MaxResults", f"Must be between 1 and {MOST_LISTED}.")
    after = ""
    if token:
        try:
            after = urlsafe_b64decode(token).decode()
        except ValueError:
            raise invalid("Invalid NextToken.") from None
    left = [name for name in sorted(names) if name > after]
    page = left[: most or MOST_LISTED]
    found: dict[str, object] = {field: [asked.url(name) for name in page]} if page else {}
    if most is not None and len(left) > len(page):
        found["NextToken"] = urlsafe_b64encode(page[-1].encode()).decode()
    return found
