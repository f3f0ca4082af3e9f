"""The older SQS query protocol, with form-encoded requests and XML responses.

It carries the same data as the JSON protocol, so this module only converts the representation.
"""

import re
from collections.abc import Iterator, Mapping
from html import escape
from typing import Any, ClassVar, Final
from urllib.parse import unquote_to_bytes

import msgspec

from message_queue.sqs.errors import SqsError, invalid_parameter
from message_queue.sqs.request import SqsRequest

MAX_FIELDS: Final = 2000
_XML: Final = "text/xml"
_INVALID_XML_CHARS: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]")
# In requests, `TagKey.1=…` is a list, and `Attribute.1.Name=…&Attribute.1.Value=…` is a map.
# `_LISTS` gives the JSON parameter for each list. `_MAPS` gives the JSON parameter for each map,
# and the name of the field that holds its keys.
_LISTS: Final[Mapping[str, str]] = {
    "AttributeName": "AttributeNames",
    "MessageAttributeName": "MessageAttributeNames",
    "MessageSystemAttributeName": "MessageSystemAttributeNames",
    "TagKey": "TagKeys",
    "SendMessageBatchRequestEntry": "Entries",
    "DeleteMessageBatchRequestEntry": "Entries",
    "ChangeMessageVisibilityBatchRequestEntry": "Entries",
}
_MAPS: Final[Mapping[str, tuple[str, str]]] = {
    "Attribute": ("Attributes", "Name"),
    "MessageAttribute": ("MessageAttributes", "Name"),
    "MessageSystemAttribute": ("MessageSystemAttributes", "Name"),
    "Tag": ("Tags", "Key"),
}
# For each repeated response field: the name of its elements, and the name of its keys. The key name
# is "" for a list.
_REPEATED: Final[Mapping[str, tuple[str, str]]] = {
    "Attributes": ("Attribute", "Name"),
    "Failed": ("BatchResultErrorEntry", ""),
    "MessageAttributes": ("MessageAttribute", "Name"),
    "Messages": ("Message", ""),
    "QueueUrls": ("QueueUrl", ""),
    "Results": ("ListMessageMoveTasksResultEntry", ""),
    "Tags": ("Tag", "Key"),
    "queueUrls": ("QueueUrl", ""),
}


def read_form(body: bytes) -> dict[str, Any]:
    """Parse a form into nested dictionaries, splitting names at dots, or raise `SqsError`."""
    result: dict[str, Any] = {}
    try:
        if body.count(b"&") >= MAX_FIELDS:
            raise ValueError(f"it has more than {MAX_FIELDS} fields")
        pairs = (field.partition(b"=") for field in body.split(b"&") if field)
        fields = [(_decode_field(name), _decode_field(value)) for name, _, value in pairs]
    except ValueError as error:
        raise SqsError("MalformedQueryString", f"The body is not a valid form: {error}") from None
    for name, value in fields:
        *parents, leaf_name = name.split(".", 8)
        parent = result
        for part in parents:
            parent = parent.setdefault(part, {})
            if not isinstance(parent, dict):
                raise invalid_parameter(f"{name} conflicts with another parameter.")
        parent[leaf_name] = value
    return result


def _decode_field(field: bytes) -> str:
    """Decode the name or value of a form field, or raise `ValueError` if it is not UTF-8.

    `urllib.parse` handles each escape in Python code. For a message of 1 MiB, that blocks the event
    loop for so long that the peers consider this node dead. A codec does the same work in C.
    """
    field = field.replace(b"+", b" ")
    escaped = field.replace(b"\\", b"\\\\").replace(b"%", b"\\x")
    try:
        decoded = escaped.decode("unicode_escape").encode("latin-1")
    except UnicodeDecodeError:  # A percent sign that does not start an escape stands for itself.
        decoded = unquote_to_bytes(field)
    return decoded.decode()


def to_json_parameters(form: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a parsed form into the parameters of the JSON protocol."""
    result: dict[str, Any] = {}
    for name, value in form.items():
        if not isinstance(value, dict):
            # An empty list arrives as an empty string under its JSON name.
            result[name] = value if value or name not in _LISTS.values() else []
        elif name in _LISTS:
            result[_LISTS[name]] = [
                to_json_parameters(item) if isinstance(item, dict) else item
                for item in sort_numbered_fields(value)
            ]
        elif name in _MAPS:
            field, key = _MAPS[name]
            pairs = [item for item in sort_numbered_fields(value) if isinstance(item, dict)]
            result[field] = {str(item.get(key, "")): item.get("Value", "") for item in pairs}
    if "Tags" in result:
        result["tags"] = result["Tags"]  # CreateQueue spells this parameter in lowercase.
    return result


def sort_numbered_fields(fields: Mapping[str, Any]) -> list[Any]:
    """Return the values of the fields `1`, `2`, … in numeric order."""
    if not all(name.isascii() and name.isdecimal() and len(name) < 10 for name in fields):
        raise invalid_parameter("List elements must be numbered, starting from 1.")
    return [fields[name] for name in sorted(fields, key=int)]


class QueryRequest(SqsRequest):
    """A request in the query protocol, which receives an XML response."""

    __slots__ = ("_action",)
    XML_NAMESPACE: ClassVar[str] = "http://queue.amazonaws.com/doc/2012-11-05/"

    def __init__(self, request: SqsRequest, action: str) -> None:
        super().__init__(request.http_request, request.scheme)
        self._action = action

    def parameters(self, form: Mapping[str, Any]) -> dict[str, Any]:
        """Convert a parsed form into the parameters of the action."""
        return to_json_parameters(form)

    def render_result(self, fields: Mapping[str, Any]) -> str:
        """Return the XML elements of a successful result."""
        return "".join(_render_elements(fields, f"{self._action}ResultEntry"))

    def error_code(self, error: SqsError) -> str:
        """Return the code by which SDKs recognize an error."""
        return error.code

    def can_represent(self, result: object) -> bool:
        """Return whether `result` is free of the characters that XML forbids."""
        return not _has_invalid_chars(msgspec.to_builtins(result))

    def respond(self, result: object) -> None:
        """Send a successful response."""
        action = self._action
        content = self.render_result(msgspec.to_builtins(result))
        # boto3 1.26 requires this element even when it is empty.
        content = f"<{action}Result>{content}</{action}Result>"
        metadata = f"<RequestId>{escape_text(self.http_request.request_id)}</RequestId>"
        metadata = f"<ResponseMetadata>{metadata}</ResponseMetadata>"
        self._send_xml(
            f'<{action}Response xmlns="{self.XML_NAMESPACE}">'
            f"{content}{metadata}</{action}Response>",
            200,
        )

    def reject(self, error: SqsError) -> None:
        """Send an error response."""
        content = (
            f"<Type>{error.fault}</Type><Code>{self.error_code(error)}</Code>"
            f"<Message>{escape_text(error.message)}</Message><Detail/>"
        )
        metadata = f"<RequestId>{escape_text(self.http_request.request_id)}</RequestId>"
        self._send_xml(
            f'<ErrorResponse xmlns="{self.XML_NAMESPACE}">'
            f"<Error>{content}</Error>{metadata}</ErrorResponse>",
            error.status,
        )

    def _send_xml(self, text: str, status: int) -> None:
        headers = (("x-amzn-RequestId", self.http_request.request_id),)
        self.http_request.respond(f'<?xml version="1.0"?>{text}'.encode(), status, headers, _XML)


def _has_invalid_chars(value: object) -> bool:
    if isinstance(value, dict):
        return any(map(_has_invalid_chars, [*value, *value.values()]))
    return _INVALID_XML_CHARS.search(str(value)) is not None


def _render_elements(fields: Mapping[str, Any], success_element: str) -> Iterator[str]:
    """Yield the XML elements for `fields`. `success_element` names a batch's successful entries."""
    for name, value in fields.items():
        element, key = _REPEATED.get(name, (success_element if name == "Successful" else name, ""))
        if isinstance(value, dict) and key:
            for map_key, item in value.items():
                yield (
                    f"<{element}><{key}>{escape_text(map_key)}</{key}>"
                    f"{_render_element('Value', item)}</{element}>"
                )
        elif isinstance(value, list):
            yield from (_render_element(element, item) for item in value)
        else:
            yield _render_element(element, value)


def _render_element(name: str, value: Any) -> str:
    if isinstance(value, dict):
        return f"<{name}>{''.join(_render_elements(value, ''))}</{name}>"
    if isinstance(value, bool):
        value = "true" if value else "false"
    return f"<{name}>{escape_text(str(value))}</{name}>"


def escape_text(text: str) -> str:
    """Escape text for XML. Forbidden characters become U+FFFD, so that the response parses."""
    escaped = escape(_INVALID_XML_CHARS.sub("\ufffd", text), quote=False)
    # A parser would turn a literal carriage return into a line feed.
    return escaped.replace("\r", "&#xD;")
