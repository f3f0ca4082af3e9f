"""What each action is asked with: SQS's names, which both of its protocols share. Fields that are
not known are left alone: SDKs grow."""

from __future__ import annotations

from msgspec import Struct


class Value(Struct, gc=False):
    """Of a message attribute. Binary values come in base64."""

    DataType: str = ""
    StringValue: str | None = None
    BinaryValue: str | None = None


Values = dict[str, Value]


class OfQueue(Struct, kw_only=True):
    """Who posts to the queue's URL itself need not name it again."""

    QueueUrl: str = ""


class SendMessage(OfQueue, kw_only=True):
    MessageBody: str
    DelaySeconds: int | None = None
    MessageAttributes: Values | None = None
    MessageSystemAttributes: Values | None = None
    MessageDeduplicationId: str | None = None
    MessageGroupId: str | None = None


class SendEntry(SendMessage, kw_only=True):
    Id: str


class SendMessageBatch(OfQueue, kw_only=True):
    Entries: list[SendEntry]


class ReceiveMessage(OfQueue, kw_only=True):
    AttributeNames: list[str] = []
    MessageSystemAttributeNames: list[str] = []
    MessageAttributeNames: list[str] = []
    MaxNumberOfMessages: int = 1
    VisibilityTimeout: int | None = None
    WaitTimeSeconds: int | None = None


class DeleteMessage(OfQueue, kw_only=True):
    ReceiptHandle: str


class DeleteEntry(Struct):
    Id: str
    ReceiptHandle: str


class DeleteMessageBatch(OfQueue, kw_only=True):
    Entries: list[DeleteEntry]


class ChangeMessageVisibility(OfQueue, kw_only=True):
    ReceiptHandle: str
    VisibilityTimeout: int


class ChangeEntry(Struct):
    Id: str
    ReceiptHandle: str
    VisibilityTimeout: int = 0


class ChangeMessageVisibilityBatch(OfQueue, kw_only=True):
    Entries: list[ChangeEntry]


class CreateQueue(Struct, kw_only=True):
    QueueName: str
    Attributes: dict[str, str] = {}
    tags: dict[str, str] = {}


class GetQueueUrl(Struct, kw_only=True):
    QueueName: str


class ListQueuesRequest(Struct, kw_only=True):
    QueueNamePrefix: str = ""
    MaxResults: int | None = None
    NextToken: str = ""


class GetQueueAttributes(OfQueue, kw_only=True):
    AttributeNames: list[str] = []


class SetQueueAttributes(OfQueue, kw_only=True):
    Attributes: dict[str, str]


class TagQueue(OfQueue, kw_only=True):
    Tags: dict[str, str]


class UntagQueue(OfQueue, kw_only=True):
    TagKeys: list[str]


class ListDeadLetterSourceQueues(OfQueue, kw_only=True):
    MaxResults: int | None = None
    NextToken: str = ""


class StartMessageMoveTask(Struct, kw_only=True):
    SourceArn: str
    DestinationArn: str = ""
    MaxNumberOfMessagesPerSecond: int | None = None


class ListMessageMoveTasks(Struct, kw_only=True):
    SourceArn: str
    MaxResults: int = 1


class CancelMessageMoveTask(Struct, kw_only=True):
    TaskHandle: str
