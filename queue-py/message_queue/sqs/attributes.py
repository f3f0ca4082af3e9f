"""Conversion between SQS queue attributes and the queue's settings.

The visibility timeout, the retention period and the redrive policy map to native settings. The
other attributes and the tags are stored unchanged in the `sqs` setting.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from message_queue.core.delivery.message import Settings
from message_queue.sqs.errors import SqsError, invalid_parameter, invalid_value
from message_queue.sqs.messages import MAX_MESSAGE_BYTES, arn
from message_queue.sqs.protections import UNREPORTED_ATTRIBUTES, storage_key

TAG_PREFIX: Final = "tag."
MOVE_TASKS_KEY: Final = "MoveTasks"
CANCELED_TASK_KEY: Final = "CancelledMoveTask"
CREATED_KEY: Final = "CreatedTimestamp"
MODIFIED_KEY: Final = "LastModifiedTimestamp"
MAX_TAGS: Final = 50
MAX_VALUE_CHARS: Final = 20_480
MAX_RECEIVE_COUNT: Final = 1000
MAX_SOURCE_QUEUES: Final = 10
_NAME: Final = re.compile(r"[A-Za-z0-9_-]{1,80}", re.ASCII)
_INTEGER: Final = re.compile(r"\d{1,10}", re.ASCII)
_FIFO_NAME: Final = re.compile(r"[A-Za-z0-9_-]{1,75}\.fifo", re.ASCII)

_RANGES: Final[Mapping[str, tuple[int, int]]] = {
    "DelaySeconds": (0, 900),
    "KmsDataKeyReusePeriodSeconds": (60, 86_400),
    "MaximumMessageSize": (1024, MAX_MESSAGE_BYTES),
    "MessageRetentionPeriod": (60, 1_209_600),
    "ReceiveMessageWaitTimeSeconds": (0, 20),
    "VisibilityTimeout": (0, 43_200),
}
_CHOICES: Final[Mapping[str, tuple[str, ...]]] = {
    "ContentBasedDeduplication": ("true", "false"),
    "DeduplicationScope": ("queue", "messageGroup"),
    "FifoQueue": ("true", "false"),
    "FifoThroughputLimit": ("perQueue", "perMessageGroupId"),
    "SqsManagedSseEnabled": ("true", "false"),
}
_TEXT_ATTRIBUTES: Final = frozenset(
    {"KmsMasterKeyId", "Policy", "RedriveAllowPolicy", "RedrivePolicy"}
)
_FIFO_ONLY: Final = ("ContentBasedDeduplication", "DeduplicationScope", "FifoThroughputLimit")
_COUNT_ATTRIBUTES: Final[Mapping[str, str]] = {
    "ApproximateNumberOfMessages": "ready",
    "ApproximateNumberOfMessagesDelayed": "delayed",
    "ApproximateNumberOfMessagesNotVisible": "in_flight",
}
_DEFAULTS: Final[Mapping[str, str]] = {
    "DelaySeconds": "0",
    "MaximumMessageSize": str(MAX_MESSAGE_BYTES),
    "ReceiveMessageWaitTimeSeconds": "0",
    "SqsManagedSseEnabled": "false",
}
_FIFO_DEFAULTS: Final[Mapping[str, str]] = {
    "FifoQueue": "true",
    "ContentBasedDeduplication": "false",
    "DeduplicationScope": "queue",
    "FifoThroughputLimit": "perQueue",
}
SETTABLE_ATTRIBUTES: Final = frozenset({*_RANGES, *_CHOICES, *_TEXT_ATTRIBUTES})
KNOWN_ATTRIBUTES: Final = SETTABLE_ATTRIBUTES | {
    *_COUNT_ATTRIBUTES,
    "QueueArn",
    CREATED_KEY,
    MODIFIED_KEY,
}
# The SQS defaults for a new queue, which replace the native defaults.
NEW_QUEUE_SETTINGS: Final[Mapping[str, object]] = {
    "visibility_ms": 30_000,
    "max_deliveries": None,
    "dead_letter": None,
    "retention_ms": 345_600_000,  # Four days.
}


class RedrivePolicy(msgspec.Struct):
    """A queue's dead-letter queue, and the number of deliveries before a message moves there."""

    deadLetterTargetArn: str
    maxReceiveCount: int = 10


class RedriveAllowPolicy(msgspec.Struct, omit_defaults=True):
    """The queues that may use this queue as their dead-letter queue."""

    redrivePermission: str = "allowAll"
    sourceQueueArns: list[str] | None = None


_redrive_decoder: Final = msgspec.json.Decoder(RedrivePolicy, strict=False)
_allow_decoder: Final = msgspec.json.Decoder(RedriveAllowPolicy)


def normalize(attributes: Mapping[str, str]) -> dict[str, str]:
    """Convert boolean values to lowercase, because Python programs often send `str(True)`."""
    return {
        name: value.lower() if "true" in _CHOICES.get(name, ()) else value
        for name, value in attributes.items()
    }


def check_queue_name(name: str, attributes: Mapping[str, str]) -> None:
    """Raise `SqsError` if `name` is not a valid name for a new queue with these attributes."""
    if attributes.get("FifoQueue") == "true":
        if _FIFO_NAME.fullmatch(name) is None:
            raise invalid_parameter(
                "The name of a FIFO queue can only include alphanumeric characters, hyphens, or "
                "underscores, must end with .fifo suffix and be 1 to 80 in length"
            )
    elif _NAME.fullmatch(name) is None:
        raise invalid_parameter(
            "Can only include alphanumeric characters, hyphens, or underscores. 1 to 80 in length"
        )


def validate(queue: str, attributes: Mapping[str, str]) -> None:
    """Raise `SqsError` if an attribute has a name or a value that SQS does not accept."""
    for name, value in attributes.items():
        if name not in SETTABLE_ATTRIBUTES or (name in _FIFO_ONLY and not queue.endswith(".fifo")):
            raise unknown_attribute(name)
        if name in _RANGES:
            low, high = _RANGES[name]
            if not (_INTEGER.fullmatch(value) and low <= int(value) <= high):
                raise _invalid_attribute_value(name)
        elif len(value) > MAX_VALUE_CHARS or (name in _CHOICES and value not in _CHOICES[name]):
            raise _invalid_attribute_value(name)
    if attributes.get("FifoQueue") == "false" and queue.endswith(".fifo"):
        raise _invalid_attribute_value("FifoQueue")


def check_change(requested: Mapping[str, str], stored: Mapping[str, str]) -> None:
    """Raise `SqsError` if SQS would not apply validated attributes on top of the `stored` ones.

    Earlier releases accepted such attributes, so these rules do not apply to stored attributes or
    to a file of declarations.
    """
    policy = requested.get("RedriveAllowPolicy", "")
    if len(parse_redrive_allow_policy(policy).sourceQueueArns or ()) > MAX_SOURCE_QUEUES:
        reason = f"sourceQueueArns can have up to {MAX_SOURCE_QUEUES} queues. Use allowAll instead."
        raise invalid_value(policy, "RedriveAllowPolicy", reason)
    merged = {**stored, **requested}
    if (
        requested.keys() & {"DeduplicationScope", "FifoThroughputLimit"}
        and merged.get("FifoThroughputLimit") == "perMessageGroupId"
        and merged.get("DeduplicationScope") != "messageGroup"
    ):
        raise SqsError(
            "InvalidAttributeValue",
            "Invalid value for the parameter FifoThroughputLimit. Reason: perMessageGroupId is "
            "allowed only when DeduplicationScope is messageGroup.",
        )


def unknown_attribute(name: str) -> SqsError:
    """Return the error for an unknown attribute name."""
    return SqsError("InvalidAttributeName", f"Unknown Attribute {name}.")


def _invalid_attribute_value(name: str) -> SqsError:
    return SqsError("InvalidAttributeValue", f"Invalid value for the parameter {name}.")


def parse_redrive_policy(policy: str) -> RedrivePolicy | None:
    """Parse a `RedrivePolicy`. Return None if it is empty, or raise `SqsError` if it is invalid."""
    if not policy.strip() or policy.strip() == "{}":
        return None
    try:
        parsed_policy = _redrive_decoder.decode(policy)
    except msgspec.MsgspecError as error:
        raise invalid_value(policy, "RedrivePolicy", str(error)) from None
    if not 1 <= parsed_policy.maxReceiveCount <= MAX_RECEIVE_COUNT:
        reason = (
            f"Invalid value for maxReceiveCount: {parsed_policy.maxReceiveCount}, valid values are "
            f"from 1 to {MAX_RECEIVE_COUNT} both inclusive."
        )
        raise invalid_value(policy, "RedrivePolicy", reason)
    return parsed_policy


def parse_redrive_allow_policy(policy: str) -> RedriveAllowPolicy:
    """Parse a `RedriveAllowPolicy`. Raise `SqsError` if it is invalid."""
    try:
        parsed_policy = _allow_decoder.decode(policy) if policy.strip() else RedriveAllowPolicy()
    except msgspec.MsgspecError as error:
        raise invalid_value(policy, "RedriveAllowPolicy", str(error)) from None
    if parsed_policy.redrivePermission not in ("allowAll", "denyAll", "byQueue"):
        raise invalid_value(policy, "RedriveAllowPolicy", "Unknown redrivePermission.")
    if bool(parsed_policy.sourceQueueArns) != (parsed_policy.redrivePermission == "byQueue"):
        reason = "sourceQueueArns must be given if and only if redrivePermission is byQueue."
        raise invalid_value(policy, "RedriveAllowPolicy", reason)
    parsed_policy.sourceQueueArns = parsed_policy.sourceQueueArns or None
    return parsed_policy


def to_settings_changes(attributes: Mapping[str, str], now_s: int) -> dict[str, Any]:
    """Convert validated attributes into the changes for a `Configure` operation."""
    sqs_settings: dict[str, str | None] = {MODIFIED_KEY: str(now_s)}
    changes: dict[str, Any] = {"sqs": sqs_settings}
    for name, value in attributes.items():
        if name == "VisibilityTimeout":
            changes["visibility_ms"] = int(value) * 1000
        elif name == "MessageRetentionPeriod":
            changes["retention_ms"] = int(value) * 1000
        elif name == "RedrivePolicy":
            policy = parse_redrive_policy(value)
            target = queue_from_arn(policy.deadLetterTargetArn) if policy is not None else None
            changes["dead_letter"] = target
            changes["max_deliveries"] = policy.maxReceiveCount if policy is not None else None
        elif name in UNREPORTED_ATTRIBUTES:
            sqs_settings[name] = None  # Remove the value that an earlier release may have stored.
            sqs_settings[storage_key(name)] = value or None
        elif name != "FifoQueue":  # The `.fifo` suffix of the name already implies it.
            sqs_settings[name] = value or None  # None removes the attribute.
    return changes


def from_stats(stats: Mapping[str, Any], region: str) -> dict[str, str]:
    """Return all SQS attributes of a queue, given its statistics and settings."""
    queue = str(stats["queue"])
    settings = msgspec.convert(stats["settings"], Settings)
    result = {name: str(stats[key]) for name, key in _COUNT_ATTRIBUTES.items()}
    result |= {"QueueArn": arn(queue, region), **_DEFAULTS}
    result["VisibilityTimeout"] = str(settings.visibility_ms // 1000)
    if settings.retention_ms is not None:
        result["MessageRetentionPeriod"] = str(settings.retention_ms // 1000)
    if settings.dead_letter is not None and settings.max_deliveries is not None:
        policy = RedrivePolicy(arn(settings.dead_letter, region), settings.max_deliveries)
        result["RedrivePolicy"] = msgspec.json.encode(policy).decode()
    if queue.endswith(".fifo"):
        result |= _FIFO_DEFAULTS
    return result | {
        name: value
        for name, value in (settings.sqs or {}).items()
        if name in KNOWN_ATTRIBUTES and name not in UNREPORTED_ATTRIBUTES
    }


def select(attributes: Mapping[str, str], names: Sequence[str]) -> dict[str, str]:
    """Return the attributes listed in `names`. Raise `SqsError` for an unknown name."""
    for name in names:
        if name != "All" and name not in KNOWN_ATTRIBUTES:
            raise unknown_attribute(name)
    if "All" in names:
        return dict(attributes)
    return {name: value for name, value in attributes.items() if name in names}


def find_conflict(attributes: Mapping[str, str], existing: Mapping[str, str]) -> str | None:
    """Return the name of an attribute whose value differs from that in `existing`, or None."""
    for name, value in attributes.items():
        current = existing.get(name, "")
        if name == "RedrivePolicy":
            new_policy, current_policy = parse_redrive_policy(value), parse_redrive_policy(current)
            if new_policy is None or current_policy is None:
                is_same = new_policy is current_policy
            else:
                is_same = (
                    new_policy.maxReceiveCount == current_policy.maxReceiveCount
                    and queue_from_arn(new_policy.deadLetterTargetArn)
                    == queue_from_arn(current_policy.deadLetterTargetArn)
                )
        elif name == "FifoQueue":
            is_same = (value == "true") == (current == "true")
        elif name == "RedriveAllowPolicy":
            is_same = parse_redrive_allow_policy(value) == parse_redrive_allow_policy(current)
        else:
            is_same = value == current or name in UNREPORTED_ATTRIBUTES
        if not is_same:
            return name
    return None


def differs(stored: Mapping[str, str], changes: Mapping[str, str | None]) -> bool:
    """Return whether merging `changes`, in which None removes a name, would change `stored`."""
    return any(stored.get(name) != value for name, value in changes.items())


def changes_queue(requested: Mapping[str, str], stats: Mapping[str, Any], region: str) -> bool:
    """Return whether setting attributes would change a queue, including its unreported ones."""
    unreported = {
        storage_key(name): value or None
        for name, value in requested.items()
        if name in UNREPORTED_ATTRIBUTES
    }
    conflict = find_conflict(requested, from_stats(stats, region))
    return conflict is not None or differs(stats["settings"].get("sqs") or {}, unreported)


def prepare_tags(resource: str, tags: Mapping[str, str]) -> dict[str, str]:
    """Validate tags, and return them with the keys under which they are stored."""
    if len(tags) > MAX_TAGS:
        raise invalid_parameter(f"Too many tags added for {resource}.")
    for key, value in tags.items():
        if not 1 <= len(key) <= 128:
            raise invalid_parameter("Tag keys must be between 1 and 128 characters in length.")
        if len(value) > 256:
            raise invalid_parameter("Tag values must be between 0 and 256 characters in length.")
    return {TAG_PREFIX + key: value for key, value in tags.items()}


def tags_in(stored: Mapping[str, str]) -> dict[str, str]:
    """Return the tags among the stored attributes of a queue or a topic."""
    return {
        name.removeprefix(TAG_PREFIX): value
        for name, value in stored.items()
        if name.startswith(TAG_PREFIX)
    }


def queue_from_arn(queue_arn: str) -> str:
    """Return the queue name in an ARN, ignoring its region and account."""
    parts = queue_arn.split(":", 5)  # arn:partition:sqs:region:account:name
    if len(parts) != 6 or parts[0] != "arn" or parts[2] != "sqs" or not parts[5]:
        raise invalid_parameter(f"{queue_arn} is not a valid queue ARN.")
    return parts[5]
