"""Conversion between the SNS attributes of topics and subscriptions and their stored form.

Attributes that have their default value are not stored. Many attributes configure a part of AWS
that does not exist here, such as tracing or HTTP delivery. They are validated, stored and reported,
so that infrastructure code can set them, but have no effect. See also `protections`.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from message_queue.core.operations import Subscription
from message_queue.core.topic_filter import body_filter, body_policy, parse_filter
from message_queue.sqs.attributes import MAX_VALUE_CHARS, TAG_PREFIX
from message_queue.sqs.messages import ACCOUNT, MAX_MESSAGE_BYTES
from message_queue.sqs.protections import IGNORED_PREFIX, storage_key
from message_queue.sqs.sns.protocol import invalid

MIN_MESSAGE_LIMIT_BYTES: Final = 1024
"""The lowest value of `MaximumMessageSize`."""
CREATED_BY_SNS: Final[Mapping[str, str]] = {"Owner": ACCOUNT}
"""The attributes that distinguish a topic from one that was created through the native API."""
_CHOICES: Final[Mapping[str, tuple[str, ...]]] = {
    "ContentBasedDeduplication": ("false", "true"),
    "FifoThroughputScope": ("Topic", "MessageGroup"),
    "SignatureVersion": ("1", "2"),
    "TracingConfig": ("PassThrough", "Active"),
}
_DEFAULTS: Final[Mapping[str, str]] = {"DisplayName": "", "TracingConfig": "PassThrough"}
_FIFO_DEFAULTS: Final[Mapping[str, str]] = {
    "ContentBasedDeduplication": "false",
    "FifoThroughputScope": "Topic",
}
_PROTOCOLS: Final = ("Application", "Firehose", "HTTP", "Lambda", "SQS")
_TEXT_ATTRIBUTES: Final = frozenset(
    {"DisplayName", "KmsMasterKeyId", "Policy"}
    | {f"{protocol}SuccessFeedbackRoleArn" for protocol in _PROTOCOLS}
    | {f"{protocol}FailureFeedbackRoleArn" for protocol in _PROTOCOLS}
)
_PERCENTAGES: Final = frozenset(f"{protocol}SuccessFeedbackSampleRate" for protocol in _PROTOCOLS)
_TOPIC_ATTRIBUTES: Final = frozenset(
    {*_CHOICES, *_TEXT_ATTRIBUTES, *_PERCENTAGES, "DeliveryPolicy", "MaximumMessageSize"}
)
_OFF_VALUES: Final = ("", "0", "{}")
"""The values that tools send for a feature that is off."""
_DEFAULT_POLICY_ACTIONS: Final = (
    "GetTopicAttributes",
    "SetTopicAttributes",
    "AddPermission",
    "RemovePermission",
    "DeleteTopic",
    "Subscribe",
    "ListSubscriptionsByTopic",
    "Publish",
)
_DEFAULT_DELIVERY_POLICY: Final = {
    "http": {
        "defaultHealthyRetryPolicy": {
            "minDelayTarget": 20,
            "maxDelayTarget": 20,
            "numRetries": 3,
            "numMaxDelayRetries": 0,
            "numNoDelayRetries": 0,
            "numMinDelayRetries": 0,
            "backoffFunction": "linear",
        },
        "disableSubscriptionOverrides": False,
    }
}
_STORED_SUBSCRIPTION_ATTRIBUTES: Final = ("DeliveryPolicy", "RedrivePolicy")
_FILTER_ATTRIBUTES: Final = ("FilterPolicy", "FilterPolicyScope")
_BODY_SCOPE: Final = "MessageBody"
_ATTRIBUTE_SCOPE: Final = "MessageAttributes"


# --- Topics ---------------------------------------------------------------------------------------


def to_topic_changes(topic: str, attributes: Mapping[str, str]) -> dict[str, str | None]:
    """Return a topic's attributes in stored form, or raise `SqsError`. None is a default value."""
    return {
        storage_key(name): _parse_topic_attribute(topic, name, value)
        for name, value in attributes.items()
        if name in _TOPIC_ATTRIBUTES or value not in _OFF_VALUES
    }


def to_new_topic_changes(topic: str, attributes: Mapping[str, str]) -> dict[str, str | None]:
    """Convert attributes as `to_topic_changes` does, and check `FifoTopic` against the name."""
    requested = dict(attributes)
    if (requested.pop("FifoTopic", "").lower() == "true") != topic.endswith(".fifo"):
        reason = "The name must end with .fifo if and only if FifoTopic is true."
        raise invalid("Topic Name", reason)
    return to_topic_changes(topic, requested)


def _parse_topic_attribute(topic: str, name: str, value: str) -> str | None:
    _check_length(name, value)
    if name in _TEXT_ATTRIBUTES:
        return value or None
    if name in _CHOICES:
        return _parse_choice(topic, name, value)
    if name in _PERCENTAGES:
        return _parse_integer(name, value, 0, 100)
    if name == "MaximumMessageSize":
        return _parse_integer(name, value, MIN_MESSAGE_LIMIT_BYTES, MAX_MESSAGE_BYTES)
    if name == "DeliveryPolicy":
        _parse_object(name, value)
        return value or None
    raise invalid("AttributeName", f"The topic attribute {name[:128]} is not supported.")


def _parse_choice(topic: str, name: str, value: str) -> str | None:
    choices = _CHOICES[name]
    value = value.lower() if "true" in choices else value
    if value in ("", "0", _DEFAULTS.get(name), _FIFO_DEFAULTS.get(name)):
        return None
    if value not in choices:
        raise invalid(name, f"The value must be {' or '.join(choices)}.")
    if name in _FIFO_DEFAULTS and not topic.endswith(".fifo"):
        raise invalid(name, "It can only be set for FIFO topics.")
    return value


def _parse_integer(name: str, value: str, low: int, high: int) -> str | None:
    if value in ("", "0"):
        return None
    if not (re.fullmatch(r"[0-9]{1,9}", value) and low <= int(value) <= high):
        raise invalid(name, f"It must be between {low} and {high}.")
    return str(int(value))


def from_topic(description: Mapping[str, Any], topic_arn: str) -> dict[str, str]:
    """Return all SNS attributes of a topic, given the result of `ShowTopic`."""
    stored = description["attributes"]
    attributes = {
        "TopicArn": topic_arn,
        "Owner": ACCOUNT,
        "Policy": _encode(_default_policy(topic_arn)),
        "EffectiveDeliveryPolicy": stored.get("DeliveryPolicy", _encode(_DEFAULT_DELIVERY_POLICY)),
        "SubscriptionsConfirmed": str(len(description["subscriptions"])),
        "SubscriptionsPending": "0",
        "SubscriptionsDeleted": "0",
        **_DEFAULTS,
    }
    if description["topic"].endswith(".fifo"):
        attributes |= {"FifoTopic": "true", **_FIFO_DEFAULTS}
    return attributes | {
        name: value
        for name, value in stored.items()
        if not name.startswith((TAG_PREFIX, IGNORED_PREFIX))
    }


def _default_policy(topic_arn: str) -> object:
    """Return the policy of a new topic in SNS, which allows everything within the account."""
    statement = {
        "Sid": "__default_statement_ID",
        "Effect": "Allow",
        "Principal": {"AWS": "*"},
        "Action": [f"SNS:{action}" for action in _DEFAULT_POLICY_ACTIONS],
        "Resource": topic_arn,
        "Condition": {"StringEquals": {"AWS:SourceOwner": ACCOUNT}},
    }
    return {"Version": "2008-10-17", "Id": "__default_policy_ID", "Statement": [statement]}


# --- Subscriptions --------------------------------------------------------------------------------


def apply_to_subscription(
    subscription: Subscription, attributes: Mapping[str, str]
) -> Subscription:
    """Return `subscription` with the SNS attributes applied, or raise `SqsError`."""
    stored, envelope = dict(subscription.attributes), subscription.envelope
    for name, value in attributes.items():
        _check_length(name, value)
        if name == "RawMessageDelivery":
            if value.lower() not in ("true", "false"):
                raise invalid(name, "The value must be true or false.")
            envelope = value.lower() == "false"
        elif name in _STORED_SUBSCRIPTION_ATTRIBUTES:
            stored.pop(name, None)
            if _parse_object(name, value):
                stored[name] = value
        elif name not in _FILTER_ATTRIBUTES and value not in _OFF_VALUES:
            reason = f"The subscription attribute {name[:128]} is not supported."
            raise invalid("AttributeName", reason)
    document = _change_filter(subscription.filter, attributes)
    return replace(subscription, filter=document, envelope=envelope, attributes=stored)


def _change_filter(
    current: dict[str, Any] | None, attributes: Mapping[str, str]
) -> dict[str, Any] | None:
    """Return a filter with `FilterPolicy` and `FilterPolicyScope` applied.

    Clients can set the two in either order. A body filter without conditions therefore records the
    scope until the policy follows. Removing the policy also resets the scope.
    """
    if attributes.keys().isdisjoint(_FILTER_ATTRIBUTES):
        return current
    policy, scope = _split_filter(current)
    if "FilterPolicy" in attributes:
        previous, policy = policy, _parse_object("FilterPolicy", attributes["FilterPolicy"])
        if previous and not policy:
            scope = _ATTRIBUTE_SCOPE
    scope = attributes.get("FilterPolicyScope", scope) or _ATTRIBUTE_SCOPE
    if scope not in (_ATTRIBUTE_SCOPE, _BODY_SCOPE):
        reason = f"The value must be {_ATTRIBUTE_SCOPE} or {_BODY_SCOPE}."
        raise invalid("FilterPolicyScope", reason)
    document = body_filter(policy) if scope == _BODY_SCOPE else policy
    try:
        parse_filter(document)
    except ValueError as error:
        raise invalid("FilterPolicy", f"{error} (with the scope {scope})") from None
    return document or None


def _split_filter(document: dict[str, Any] | None) -> tuple[dict[str, Any], str]:
    """Return the policy and the scope of a filter."""
    policy = body_policy(document or {})
    return (document or {}, _ATTRIBUTE_SCOPE) if policy is None else (policy, _BODY_SCOPE)


def from_subscription(subscription: Subscription) -> dict[str, str]:
    """Return the SNS attributes that a subscription's options determine."""
    attributes = {
        name: value
        for name, value in subscription.attributes.items()
        if name in _STORED_SUBSCRIPTION_ATTRIBUTES
    }
    attributes["RawMessageDelivery"] = "false" if subscription.envelope else "true"
    policy, scope = _split_filter(subscription.filter)
    if policy:
        attributes |= {"FilterPolicy": _encode(policy), "FilterPolicyScope": scope}
    return attributes


def _check_length(name: str, value: str) -> None:
    if len(value) > MAX_VALUE_CHARS:
        raise invalid(name[:128], f"It is longer than {MAX_VALUE_CHARS} characters.")


def _parse_object(name: str, text: str) -> dict[str, Any]:
    """Decode an attribute that holds a JSON object or is empty, or raise `SqsError`."""
    try:
        return msgspec.json.decode(text.strip() or "{}", type=dict[str, Any])
    except (msgspec.MsgspecError, RecursionError) as error:
        raise invalid(name, str(error)) from None


def _encode(document: object) -> str:
    return msgspec.json.encode(document).decode()
