"""The parameters of the SNS actions. Unknown fields are ignored, as they are for SQS."""

from msgspec import Struct

from message_queue.sqs.schemas import AttributeValues


class Tag(Struct):
    """A tag of a topic."""

    Key: str
    Value: str = ""


class CreateTopic(Struct):
    """Parameters of `CreateTopic`."""

    Name: str
    Attributes: dict[str, str] = {}
    Tags: list[Tag] = []
    DataProtectionPolicy: str = ""


class ListParams(Struct):
    """Parameters of `ListTopics` and `ListSubscriptions`."""

    NextToken: str = ""


class TopicParams(Struct):
    """Parameters of an action on one topic."""

    TopicArn: str
    NextToken: str = ""


class SetTopicAttributes(Struct):
    """Parameters of `SetTopicAttributes`."""

    TopicArn: str
    AttributeName: str
    AttributeValue: str = ""


class TagParams(Struct):
    """Parameters of `TagResource`, `UntagResource` and `ListTagsForResource`."""

    ResourceArn: str
    Tags: list[Tag] = []
    TagKeys: list[str] = []


class SubscribeParams(Struct):
    """Parameters of `Subscribe`."""

    TopicArn: str
    Protocol: str
    Endpoint: str = ""
    Attributes: dict[str, str] = {}


class SubscriptionParams(Struct):
    """Parameters of an action on one subscription."""

    SubscriptionArn: str


class SetSubscriptionAttributes(Struct):
    """Parameters of `SetSubscriptionAttributes`."""

    SubscriptionArn: str
    AttributeName: str
    AttributeValue: str = ""


class Notification(Struct, kw_only=True):
    """The fields of one message to publish."""

    Message: str
    Subject: str | None = None
    MessageStructure: str = ""
    MessageAttributes: AttributeValues = {}
    MessageDeduplicationId: str | None = None
    MessageGroupId: str | None = None


class PublishParams(Notification, kw_only=True):
    """Parameters of `Publish`."""

    TopicArn: str = ""
    TargetArn: str = ""
    PhoneNumber: str = ""


class PublishEntry(Notification, kw_only=True):
    """An entry of `PublishBatch`."""

    Id: str


class PublishBatch(Struct):
    """Parameters of `PublishBatch`."""

    TopicArn: str
    PublishBatchRequestEntries: list[PublishEntry] = []
