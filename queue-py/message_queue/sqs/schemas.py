"""The parameters of the SQS actions, with the field names that both protocols use.

Unknown fields are ignored, because newer SDKs may add some.
"""

from msgspec import Struct


class AttributeValue(Struct, gc=False, omit_defaults=True):
    """The value of a message attribute. Binary values are base64-encoded."""

    DataType: str = ""
    StringValue: str | None = None
    BinaryValue: str | None = None


type AttributeValues = dict[str, AttributeValue]


class QueueParams(Struct, kw_only=True):
    """Parameters of an action on one queue. `QueueUrl` is optional when posting to that URL."""

    QueueUrl: str = ""


class SendMessage(QueueParams, kw_only=True):
    """Parameters of `SendMessage`."""

    MessageBody: str
    DelaySeconds: int | None = None
    MessageAttributes: AttributeValues | None = None
    MessageSystemAttributes: AttributeValues | None = None
    MessageDeduplicationId: str | None = None
    MessageGroupId: str | None = None


class SendEntry(SendMessage, kw_only=True):
    """An entry of `SendMessageBatch`."""

    Id: str


class SendMessageBatch(QueueParams, kw_only=True):
    """Parameters of `SendMessageBatch`."""

    Entries: list[SendEntry]


class ReceiveMessage(QueueParams, kw_only=True):
    """Parameters of `ReceiveMessage`."""

    AttributeNames: list[str] = []
    MessageSystemAttributeNames: list[str] = []
    MessageAttributeNames: list[str] = []
    MaxNumberOfMessages: int = 1
    VisibilityTimeout: int | None = None
    WaitTimeSeconds: int | None = None


class DeleteMessage(QueueParams, kw_only=True):
    """Parameters of `DeleteMessage`."""

    ReceiptHandle: str


class DeleteEntry(Struct):
    """An entry of `DeleteMessageBatch`."""

    Id: str
    ReceiptHandle: str


class DeleteMessageBatch(QueueParams, kw_only=True):
    """Parameters of `DeleteMessageBatch`."""

    Entries: list[DeleteEntry]


class ChangeMessageVisibility(QueueParams, kw_only=True):
    """Parameters of `ChangeMessageVisibility`."""

    ReceiptHandle: str
    VisibilityTimeout: int


class ChangeEntry(Struct):
    """An entry of `ChangeMessageVisibilityBatch`."""

    Id: str
    ReceiptHandle: str
    VisibilityTimeout: int = 0


class ChangeMessageVisibilityBatch(QueueParams, kw_only=True):
    """Parameters of `ChangeMessageVisibilityBatch`."""

    Entries: list[ChangeEntry]


class CreateQueue(Struct, kw_only=True):
    """Parameters of `CreateQueue`."""

    QueueName: str
    Attributes: dict[str, str] = {}
    tags: dict[str, str] = {}


class GetQueueUrl(Struct, kw_only=True):
    """Parameters of `GetQueueUrl`."""

    QueueName: str


class ListQueuesRequest(Struct, kw_only=True):
    """Parameters of `ListQueues`."""

    QueueNamePrefix: str = ""
    MaxResults: int | None = None
    NextToken: str = ""


class GetQueueAttributes(QueueParams, kw_only=True):
    """Parameters of `GetQueueAttributes`."""

    AttributeNames: list[str] = []


class SetQueueAttributes(QueueParams, kw_only=True):
    """Parameters of `SetQueueAttributes`."""

    Attributes: dict[str, str]


class TagQueue(QueueParams, kw_only=True):
    """Parameters of `TagQueue`."""

    Tags: dict[str, str]


class UntagQueue(QueueParams, kw_only=True):
    """Parameters of `UntagQueue`."""

    TagKeys: list[str]


class ListDeadLetterSourceQueues(QueueParams, kw_only=True):
    """Parameters of `ListDeadLetterSourceQueues`."""

    MaxResults: int | None = None
    NextToken: str = ""


class StartMessageMoveTask(Struct, kw_only=True):
    """Parameters of `StartMessageMoveTask`."""

    SourceArn: str
    DestinationArn: str = ""
    MaxNumberOfMessagesPerSecond: int | None = None


class ListMessageMoveTasks(Struct, kw_only=True):
    """Parameters of `ListMessageMoveTasks`."""

    SourceArn: str
    MaxResults: int = 1


class CancelMessageMoveTask(Struct, kw_only=True):
    """Parameters of `CancelMessageMoveTask`."""

    TaskHandle: str
