"""The table of the SNS actions, including those that are refused."""

from collections.abc import Mapping
from functools import partial
from typing import Final

import msgspec

from message_queue.node.service import NodeService
from message_queue.sqs.errors import SqsError
from message_queue.sqs.queue_cache import QueueCache
from message_queue.sqs.request import CHECKED_ON_CHANGE, Action
from message_queue.sqs.sns import schemas
from message_queue.sqs.sns.publishing import PublishActions
from message_queue.sqs.sns.subscriptions import SubscriptionActions
from message_queue.sqs.sns.topics import TopicActions

_UNSUPPORTED_ACTIONS: Final[Mapping[str, tuple[str, ...]]] = {
    "Grant access to topics with --tokens_file.": ("AddPermission", "RemovePermission"),
    "Subscriptions of SQS queues need no confirmation.": ("ConfirmSubscription",),
    "There are no data protection policies.": (
        "GetDataProtectionPolicy",
        "PutDataProtectionPolicy",
    ),
    "There are no mobile push notifications.": (
        "CreatePlatformApplication",
        "CreatePlatformEndpoint",
        "DeleteEndpoint",
        "DeletePlatformApplication",
        "GetEndpointAttributes",
        "GetPlatformApplicationAttributes",
        "ListEndpointsByPlatformApplication",
        "ListPlatformApplications",
        "SetEndpointAttributes",
        "SetPlatformApplicationAttributes",
    ),
    "There is no SMS.": (
        "CheckIfPhoneNumberIsOptedOut",
        "CreateSMSSandboxPhoneNumber",
        "DeleteSMSSandboxPhoneNumber",
        "GetSMSAttributes",
        "GetSMSSandboxAccountStatus",
        "ListOriginationNumbers",
        "ListPhoneNumbersOptedOut",
        "ListSMSSandboxPhoneNumbers",
        "OptInPhoneNumber",
        "SetSMSAttributes",
        "VerifySMSSandboxPhoneNumber",
    ),
}
"""The actions that are refused, by the reason."""


class _AnyParams(msgspec.Struct):
    """The parameters of a refused action, which are ignored."""


def build_action_table(service: NodeService, cache: QueueCache) -> Mapping[str, Action]:
    """Return the SNS actions by name."""
    topics, publishing = TopicActions(service, cache), PublishActions(service, cache)
    subscriptions = SubscriptionActions(service, cache)
    refused = {
        name: Action(_AnyParams, partial(_refuse, name, reason), "read")
        for reason, names in _UNSUPPORTED_ACTIONS.items()
        for name in names
    }
    return refused | {
        "Publish": Action(schemas.PublishParams, publishing.publish, "send"),
        "PublishBatch": Action(schemas.PublishBatch, publishing.publish_batch, "send"),
        "CreateTopic": Action(schemas.CreateTopic, topics.create, CHECKED_ON_CHANGE),
        "DeleteTopic": Action(schemas.TopicParams, topics.delete, "admin"),
        "ListTopics": Action(schemas.ListParams, topics.list_topics, "read"),
        "GetTopicAttributes": Action(schemas.TopicParams, topics.get_attributes, "read"),
        "SetTopicAttributes": Action(
            schemas.SetTopicAttributes, topics.set_attribute, CHECKED_ON_CHANGE
        ),
        "ListTagsForResource": Action(schemas.TagParams, topics.list_tags, "read"),
        "TagResource": Action(schemas.TagParams, topics.tag, CHECKED_ON_CHANGE),
        "UntagResource": Action(schemas.TagParams, topics.untag, CHECKED_ON_CHANGE),
        "Subscribe": Action(schemas.SubscribeParams, subscriptions.subscribe, "receive"),
        "Unsubscribe": Action(schemas.SubscriptionParams, subscriptions.unsubscribe, "receive"),
        "ListSubscriptions": Action(schemas.ListParams, subscriptions.list_all, "read"),
        "ListSubscriptionsByTopic": Action(
            schemas.TopicParams, subscriptions.list_by_topic, "read"
        ),
        "GetSubscriptionAttributes": Action(
            schemas.SubscriptionParams, subscriptions.get_attributes, "read"
        ),
        "SetSubscriptionAttributes": Action(
            schemas.SetSubscriptionAttributes, subscriptions.set_attribute, "receive"
        ),
    }


def _refuse(name: str, reason: str, *_: object) -> None:
    raise SqsError("UnsupportedOperation", f"The SNS action {name} is not supported. {reason}")
