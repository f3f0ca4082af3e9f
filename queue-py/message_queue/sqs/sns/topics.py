"""The SNS actions that create, list, configure, tag and delete topics."""

import re
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from message_queue.core.operations import (
    Configure,
    ConfigureTopic,
    DeleteTopic,
    ShowTopic,
    TopicOperation,
)
from message_queue.node.service import NodeService
from message_queue.sqs import protections
from message_queue.sqs.action_group import ActionGroup
from message_queue.sqs.attributes import MAX_TAGS, TAG_PREFIX, differs, prepare_tags, tags_in
from message_queue.sqs.errors import SqsError, to_sqs_error
from message_queue.sqs.paging import split_page
from message_queue.sqs.sns import attributes
from message_queue.sqs.sns.protocol import SnsRequest, invalid
from message_queue.sqs.sns.schemas import (
    CreateTopic,
    ListParams,
    SetTopicAttributes,
    Tag,
    TagParams,
    TopicParams,
)

PAGE_SIZE: Final = 100
_NAME: Final = re.compile(r"[A-Za-z0-9_-]{1,256}|[A-Za-z0-9_-]{1,251}\.fifo", re.ASCII)


async def execute(service: NodeService, operation: TopicOperation | Configure) -> dict[str, Any]:
    """Run an operation and return its result, or raise `SqsError`."""
    response = await service.execute(operation)
    if response.status >= 400:
        raise to_sqs_error(response)
    return msgspec.json.decode(response.body, type=dict[str, Any])


async def visible_topics(service: NodeService, request: SnsRequest) -> list[dict[str, Any]]:
    """Return the descriptions of the topics that the caller may use, or raise `SqsError`."""
    listing = await service.topics()
    if not listing["complete"]:  # SNS has no way to mark a list as incomplete.
        raise SqsError("ServiceUnavailable", "Some topics cannot be listed at the moment.", 503)
    return [topic for topic in listing["topics"] if request.covers(topic["topic"])]


class TopicActions(ActionGroup):
    """Handlers for the actions that manage topics."""

    async def create(self, request: SnsRequest, params: CreateTopic) -> None:
        """Handle `CreateTopic`. It also succeeds if the topic exists with equal attributes."""
        if _NAME.fullmatch(params.Name) is None:
            reason = "It can only include 1 to 256 letters, digits, hyphens and underscores."
            raise invalid("Topic Name", reason)
        topic = request.require(params.Name)
        if params.DataProtectionPolicy:
            raise invalid("DataProtectionPolicy", "Data protection policies are not supported.")
        changes = attributes.to_new_topic_changes(topic, params.Attributes)
        tags = _prepare_tags(topic, params.Tags)
        try:
            stored = (await execute(self._service, ShowTopic(topic, queues=())))["attributes"]
        except SqsError as error:
            if error.shape != "NotFound":
                raise
            stored, is_change = {}, True
        else:
            is_change = differs(stored, {**changes, **tags})
            # Only `admin` may make an existing topic reject messages, as in `SetTopicAttributes`.
            if not (stored or request.is_admin) and changes.get("MaximumMessageSize"):
                raise invalid("Attributes", "Topic already exists with different attributes")
        if not stored:  # The topic is new, or was created through the native API.
            if request.may_store("write", is_change=is_change):
                await self._configure(topic, {**attributes.CREATED_BY_SNS, **changes, **tags})
        elif differs(stored, changes):
            raise invalid("Attributes", "Topic already exists with different attributes")
        request.respond({"TopicArn": request.topic_arn(topic)})

    async def delete(self, request: SnsRequest, params: TopicParams) -> None:
        """Handle `DeleteTopic`. It also succeeds if the topic does not exist."""
        await execute(self._service, DeleteTopic(request.topic_name(params.TopicArn)))
        request.respond({})

    async def list_topics(self, request: SnsRequest, params: ListParams) -> None:
        """Handle `ListTopics`."""
        names = [topic["topic"] for topic in await visible_topics(self._service, request)]
        page, next_token = split_page(names, PAGE_SIZE, params.NextToken)
        topics = [{"TopicArn": request.topic_arn(name)} for name in page]
        request.respond({"Topics": topics, **next_token})

    async def get_attributes(self, request: SnsRequest, params: TopicParams) -> None:
        """Handle `GetTopicAttributes`."""
        topic = request.topic_name(params.TopicArn)
        description = await execute(self._service, ShowTopic(topic))
        result = attributes.from_topic(description, request.topic_arn(topic))
        request.respond({"Attributes": result})

    async def set_attribute(self, request: SnsRequest, params: SetTopicAttributes) -> None:
        """Handle `SetTopicAttributes`."""
        topic = request.topic_name(params.TopicArn)
        changes = attributes.to_topic_changes(topic, {params.AttributeName: params.AttributeValue})
        stored = (await execute(self._service, ShowTopic(topic, queues=())))["attributes"]
        if request.may_store("admin", is_change=differs(stored, changes)):
            await self._configure(topic, changes)
        request.respond({})

    async def _configure(self, topic: str, changes: dict[str, str | None]) -> None:
        await execute(self._service, ConfigureTopic(topic, changes))
        protections.warn_if_requested(f"topic {topic}", changes)

    # --- Tags -------------------------------------------------------------------------------------

    async def list_tags(self, request: SnsRequest, params: TagParams) -> None:
        """Handle `ListTagsForResource`."""
        _, tags = await self._load_tags(request, params)
        request.respond({"Tags": tags})

    async def tag(self, request: SnsRequest, params: TagParams) -> None:
        """Handle `TagResource`."""
        topic, tags = await self._load_tags(request, params)
        _prepare_tags(topic, [*tags, *params.Tags])  # Check the limits for the combined tags.
        if request.may_store("admin", is_change=any(tag not in tags for tag in params.Tags)):
            await execute(
                self._service, ConfigureTopic(topic, {**_prepare_tags(topic, params.Tags)})
            )
        request.respond({})

    async def untag(self, request: SnsRequest, params: TagParams) -> None:
        """Handle `UntagResource`."""
        topic, tags = await self._load_tags(request, params)
        removals = dict.fromkeys(TAG_PREFIX + key for key in params.TagKeys)
        if request.may_store("admin", is_change=any(tag.Key in params.TagKeys for tag in tags)):
            await execute(self._service, ConfigureTopic(topic, removals))
        request.respond({})

    async def _load_tags(self, request: SnsRequest, params: TagParams) -> tuple[str, list[Tag]]:
        """Return the topic that a tag action addresses, and its tags."""
        topic = request.topic_name(params.ResourceArn, "ResourceArn")
        try:
            description = await execute(self._service, ShowTopic(topic))
        except SqsError as error:
            if error.shape == "NotFound":
                raise SqsError("ResourceNotFound", "Resource does not exist", 404) from None
            raise
        return topic, [Tag(*item) for item in tags_in(description["attributes"]).items()]


def _prepare_tags(topic: str, tags: Sequence[Tag]) -> dict[str, str]:
    values = {tag.Key: tag.Value for tag in tags}
    if len(values) > MAX_TAGS:
        raise SqsError("TagLimitExceeded", f"A topic can have at most {MAX_TAGS} tags.")
    return prepare_tags(f"topic {topic}", values)
