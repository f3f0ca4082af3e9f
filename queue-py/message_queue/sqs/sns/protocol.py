"""The query protocol of SNS, which encodes lists, maps and errors differently from that of SQS."""

from collections.abc import Mapping
from typing import Any, Final

from message_queue.sqs.errors import SqsError
from message_queue.sqs.messages import ACCOUNT
from message_queue.sqs.query_protocol import QueryRequest, escape_text, sort_numbered_fields

API_VERSION: Final = "2010-03-31"
_COLLECTIONS: Final = frozenset(
    {"Attributes", "MessageAttributes", "PublishBatchRequestEntries", "TagKeys", "Tags"}
)
"""Parameters that arrive as an empty string if they have no elements."""
_CODES: Final[Mapping[str, str]] = {
    "AccessDenied": "AuthorizationError",
    "InvalidMessageContents": "InvalidParameter",
    "InvalidParameterValue": "InvalidParameter",
    "MissingParameter": "InvalidParameter",
    "RequestThrottled": "Throttling",
}
"""The SNS code for each error that the code shared with SQS raises, where the two differ."""
_MESSAGES: Final[Mapping[str, str]] = {
    "BatchEntryIdsNotDistinct": "Two or more batch entries in the request have the same Id.",
    "TooManyEntriesInBatchRequest": "The batch request contains more entries than permissible.",
}
"""The SNS message for the errors that SQS words differently."""


class SnsRequest(QueryRequest):
    """A request for an SNS action."""

    __slots__ = ()
    XML_NAMESPACE = f"http://sns.amazonaws.com/doc/{API_VERSION}/"

    def parameters(self, form: Mapping[str, Any]) -> dict[str, Any]:
        """Convert a parsed form into the parameters of the action."""
        return _convert_fields(form)

    def render_result(self, fields: Mapping[str, Any]) -> str:
        """Return the XML elements of a successful result."""
        return _render_fields(fields)

    def error_code(self, error: SqsError) -> str:
        """Return the code by which SDKs recognize an error."""
        return sns_code(error)

    def reject(self, error: SqsError) -> None:
        """Send an error response."""
        message = _MESSAGES.get(error.shape, error.message)
        super().reject(SqsError(error.shape, message, error.status))

    def topic_name(self, arn: str, parameter: str = "TopicArn") -> str:
        """Return the topic in an ARN, or raise `SqsError` if the caller may not use it."""
        parts = arn.split(":", 5)  # arn:partition:sns:region:account:name
        is_valid = len(parts) == 6 and parts[0] == "arn" and parts[2] == "sns"
        if not (is_valid and 0 < len(parts[5].encode()) <= 256 and "\x00" not in parts[5]):
            raise invalid(parameter, "Expected an ARN such as arn:aws:sns:REGION:ACCOUNT:NAME")
        return self.require(parts[5])

    def topic_arn(self, topic: str) -> str:
        """Return a topic's ARN, in the region of the client's signature."""
        return f"arn:aws:sns:{self.region}:{ACCOUNT}:{topic}"


def sns_code(error: SqsError) -> str:
    """Return an error's code in SNS."""
    return _CODES.get(error.shape, error.shape)


def invalid(parameter: str, reason: str) -> SqsError:
    """Return the error for an invalid or unsupported parameter."""
    return SqsError("InvalidParameter", f"Invalid parameter: {parameter} Reason: {reason}")


def _convert_fields(fields: Mapping[str, Any]) -> dict[str, Any]:
    return {
        name: _convert(value)
        for name, value in fields.items()
        if value != "" or name not in _COLLECTIONS
    }


def _convert(value: Any) -> Any:
    """Convert the fields `member.1`, … into a list, and `entry.1.key`, … into a dict."""
    if not isinstance(value, dict):
        return value
    if isinstance(members := value.get("member"), dict):
        return [_convert(member) for member in sort_numbered_fields(members)]
    if isinstance(entries := value.get("entry"), dict):
        return {
            str(entry.get("key", entry.get("Name", ""))): _convert(
                entry.get("value", entry.get("Value", ""))
            )
            for entry in sort_numbered_fields(entries)
            if isinstance(entry, dict)
        }
    return _convert_fields(value)


def _render_fields(fields: Mapping[str, Any]) -> str:
    return "".join(f"<{name}>{_render(name, value)}</{name}>" for name, value in fields.items())


def _render(name: str, value: Any) -> str:
    if name == "Attributes":
        pairs = ({"key": key, "value": item} for key, item in value.items())
        return "".join(f"<entry>{_render_fields(pair)}</entry>" for pair in pairs)
    if isinstance(value, list):
        return "".join(f"<member>{_render('member', item)}</member>" for item in value)
    if isinstance(value, dict):
        return _render_fields(value)
    return escape_text(str(value).lower() if isinstance(value, bool) else str(value))
