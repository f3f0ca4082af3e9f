"""Conversion between SQS queue attributes and the queue's settings.

The visibility timeout, the retention period and the redrive policy map to native settings. The
other attributes and the tags are stored unchanged in the `sqs` setting.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from message_queue.core.delivery.message import Settings
from message_queue.sqs.errors import SqsError, invalid, invalid_value
from message_queue.sqs.messages import MAX_MESSAGE_BYTES, arn

TAG: Final = "tag."
TASKS: Final = "MoveTasks"
CANCELLED: Final = "CancelledMoveTask"
CREATED: Final = "CreatedTimestamp"
MODIFIED: Final = "LastModifiedTimestamp"
MAX_TAGS: Final = 50
MAX_TEXT: Final = 20_480
MAX_RECEIVES: Final = 1000
_NAME: Final = re.compile(r"[A-Za-z0-9_-]{1,80}", re.ASCII)
_WHOLE: Final = re.compile(r"\d{1,10}", re.ASCII)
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
_TEXTS: Final = frozenset({"KmsMasterKeyId", "Policy", "RedriveAllowPolicy", "RedrivePolicy"})
_FIFO_ONLY: Final = ("ContentBasedDeduplication", "DeduplicationScope", "FifoThroughputLimit")
_COUNTED: Final[Mapping[str, str]] = {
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
WITHOUT_EFFECT: Final = ("KmsMasterKeyId", "Policy", "SqsManagedSseEnabled")
"""These are stored and returned, but have no effect.

Access control and encryption are configured on the node.
"""
SETTABLE: Final = frozenset({*_RANGES, *_CHOICES, *_TEXTS})
KNOWN: Final = SETTABLE | {*_COUNTED, "QueueArn", CREATED, MODIFIED}
_encode: Final = msgspec.json.Encoder().encode
# The SQS defaults for a new queue, which replace the native defaults.
NEW: Final[Mapping[str, object]] = {
    "visibility_ms": 30_000,
    "max_deliveries": None,
    "dead_letter": None,
    "retention_ms": 345_600_000,
}


class RedrivePolicy(msgspec.Struct, omit_defaults=True):
    """The dead-letter queue of a queue, and the number of deliveries before a message moves there."""

    deadLetterTargetArn: str
    maxReceiveCount: int


class RedriveAllowPolicy(msgspec.Struct, omit_defaults=True):
    """The queues that may use this queue as their dead-letter queue."""

    redrivePermission: str = "allowAll"
    sourceQueueArns: list[str] = []


_redrive: Final = msgspec.json.Decoder(RedrivePolicy, strict=False)
_allow: Final = msgspec.json.Decoder(RedriveAllowPolicy)


def normalized(attributes: Mapping[str, str]) -> dict[str, str]:
    """Convert boolean values to lowercase, because Python programs often send `str(True)`."""
    return {
        name: value.lower() if "true" in _CHOICES.get(name, ()) else value
        for name, value in attributes.items()
    }


def check_queue_name(name: str, attributes: Mapping[str, str]) -> None:
    """Raise `SqsError` if `name` is not a valid name for a new queue with these attributes."""
    if attributes.get("FifoQueue") == "true":
        if _FIFO_NAME.fullmatch(name) is None:
            raise invalid(
                "The name of a FIFO queue can only include alphanumeric characters, hyphens, or "
                "underscores, must end with .fifo suffix and be 1 to 80 in length"
            )
    elif _NAME.fullmatch(name) is None:
        raise invalid(
            "Can only include alphanumeric characters, hyphens, or underscores. 1 to 80 in length"
        )


def check(queue: str, attributes: Mapping[str, str]) -> None:
    """Raise `SqsError` if an attribute has a name or a value that SQS does not accept."""
    for name, value in attributes.items():
        if name not in SETTABLE or (name in _FIFO_ONLY and not queue.endswith(".fifo")):
            raise unknown(name)
        if name in _RANGES:
            low, high = _RANGES[name]
            if not (_WHOLE.fullmatch(value) and low <= int(value) <= high):
                raise _bad(name)
        elif len(value) > MAX_TEXT or (name in _CHOICES and value not in _CHOICES[name]):
            raise _bad(name)
    if attributes.get("FifoQueue") == "false" and queue.endswith(".fifo"):
        raise _bad("FifoQueue")


def unknown(name: str) -> SqsError:
    """Return the error for an unknown attribute name."""
    return SqsError("InvalidAttributeName", f"Unknown Attribute {name}.")


def _bad(name: str) -> SqsError:
    return SqsError("InvalidAttributeValue", f"Invalid value for the parameter {name}.")


def read_redrive(policy: str) -> RedrivePolicy | None:
    """Parse a `RedrivePolicy`. Return None if it is empty, or raise `SqsError` if it is invalid."""
    if not policy.strip() or policy.strip() == "{}":
        return None
    try:
        found = _redrive.decode(policy)
    except msgspec.MsgspecError as e:
        raise invalid_value(policy, "RedrivePolicy", str(e)) from None
    if not 1 <= found.maxReceiveCount <= MAX_RECEIVES:
        reason = (
            f"Invalid value for maxReceiveCount: {found.maxReceiveCount}, valid values are from 1 "
            f"to {MAX_RECEIVES} both inclusive."
        )
        raise invalid_value(policy, "RedrivePolicy", reason)
    return found


def read_allowed(policy: str) -> RedriveAllowPolicy:
    """Parse a `RedriveAllowPolicy`. Raise `SqsError` if it is invalid."""
    try:
        found = _allow.decode(policy) if policy.strip() else RedriveAllowPolicy()
    except msgspec.MsgspecError as e:
        raise invalid_value(policy, "RedriveAllowPolicy", str(e)) from None
    if found.redrivePermission not in ("allowAll", "denyAll", "byQueue"):
        raise invalid_value(policy, "RedriveAllowPolicy", "Unknown redrivePermission.")
    if bool(found.sourceQueueArns) != (found.redrivePermission == "byQueue"):
        reason = "sourceQueueArns must be given if and only if redrivePermission is byQueue."
        raise invalid_value(policy, "RedriveAllowPolicy", reason)
    return found


def changes_of(attributes: Mapping[str, str], now_s: int) -> dict[str, Any]:
    """Convert validated attributes into the changes for a `Configure` operation."""
    kept: dict[str, str | None] = {MODIFIED: str(now_s)}
    changes: dict[str, Any] = {"sqs": kept}
    for name, value in attributes.items():
        if name == "VisibilityTimeout":
            changes["visibility_ms"] = int(value) * 1000
        elif name == "MessageRetentionPeriod":
            changes["retention_ms"] = int(value) * 1000
        elif name == "RedrivePolicy":
            policy = read_redrive(value)
            target = queue_of(policy.deadLetterTargetArn) if policy is not None else None
            changes["dead_letter"] = target
            changes["max_deliveries"] = policy.maxReceiveCount if policy is not None else None
        elif name != "FifoQueue":  # The `.fifo` suffix of the name already implies it.
            kept[name] = value or None
    return changes


def shown(figures: Mapping[str, Any], region: str) -> dict[str, str]:
    """Return all SQS attributes of a queue, given its statistics and settings."""
    queue = str(figures["queue"])
    settings = msgspec.convert(figures["settings"], Settings)
    found = {name: str(figures[figure]) for name, figure in _COUNTED.items()}
    found |= {"QueueArn": arn(queue, region), **_DEFAULTS}
    found["VisibilityTimeout"] = str(settings.visibility_ms // 1000)
    if settings.retention_ms is not None:
        found["MessageRetentionPeriod"] = str(settings.retention_ms // 1000)
    if settings.dead_letter is not None and settings.max_deliveries is not None:
        policy = RedrivePolicy(arn(settings.dead_letter, region), settings.max_deliveries)
        found["RedrivePolicy"] = _encode(policy).decode()
    if queue.endswith(".fifo"):
        found |= _FIFO_DEFAULTS
    return found | {name: v for name, v in (settings.sqs or {}).items() if name in KNOWN}


def chosen(attributes: Mapping[str, str], names: Sequence[str]) -> dict[str, str]:
    """Return the attributes listed in `names`. Raise `SqsError` for an unknown name."""
    wanted = frozenset(names)
    for name in names:
        if name != "All" and name not in KNOWN:
            raise unknown(name)
    if "All" in wanted:
        return dict(attributes)
    return {name: value for name, value in attributes.items() if name in wanted}


def differing(attributes: Mapping[str, str], there: Mapping[str, str]) -> str | None:
    """Return the name of an attribute whose value differs from that in `existing`, or None."""
    for name, value in attributes.items():
        have = there.get(name, "")
        if name == "RedrivePolicy":
            one, other = read_redrive(value), read_redrive(have)
            if one is None or other is None:
                is_same = one is other
            else:
                is_same = one.maxReceiveCount == other.maxReceiveCount and queue_of(
                    one.deadLetterTargetArn
                ) == queue_of(other.deadLetterTargetArn)
        elif name == "FifoQueue":
            is_same = (value == "true") == (have == "true")
        else:
            is_same = value == have
        if not is_same:
            return name
    return None


def tags_of(settings: Mapping[str, Any]) -> dict[str, str]:
    """Return the tags that are stored in a queue's settings."""
    kept: Mapping[str, str] = settings.get("sqs") or {}
    return {name.removeprefix(TAG): v for name, v in kept.items() if name.startswith(TAG)}


def queue_of(queue_arn: str) -> str:
    """Return the queue name in an ARN, ignoring its region and account."""
    parts = queue_arn.split(":", 5)
    if len(parts) != 6 or parts[0] != "arn" or parts[2] != "sqs" or not parts[5]:
        raise invalid(f"{queue_arn} is not a valid queue ARN.")
    return parts[5]
