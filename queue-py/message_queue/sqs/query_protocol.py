"""SQS's older protocol: forms in, XML out. Both say the same as the JSON one, in other shapes."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from html import escape
from typing import Any, Final
from urllib.parse import parse_qsl

import msgspec

from message_queue.sqs.errors import SqsError, invalid
from message_queue.sqs.request import Asked

MAX_FIELDS: Final = 2000
_XML: Final = "text/xml"
_SPACE: Final = "http://queue.amazonaws.com/doc/2012-11-05/"
_NO_XML: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]")
# Of a request: `TagKey.1=…` is a list, `Attribute.1.Name=…&Attribute.1.Value=…` a map.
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
# Of an answer: field -> its elements' name and, of a map, the name of their keys.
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
    """The fields of a form, `a.b.c` as fields within fields. Raises SqsError."""
    found: dict[str, Any] = {}
    try:
        fields = parse_qsl(
            body.decode(), keep_blank_values=True, errors="strict", max_num_fields=MAX_FIELDS
        )
    except ValueError as e:
        raise SqsError("MalformedQueryString", f"The body is no form: {e}") from None
    for name, value in fields:
        *way, last = name.split(".", 6)
        inner = found
        for part in way:
            inner = inner.setdefault(part, {})
            if not isinstance(inner, dict):
                raise invalid(f"{name} is given in two shapes.")
        inner[last] = value
    return found


def parameters(form: Mapping[str, Any]) -> dict[str, Any]:
    """A form's fields as the JSON protocol has them."""
    found: dict[str, Any] = {}
    for name, value in form.items():
        if not isinstance(value, dict):
            found[name] = value if value or name not in _LISTS.values() else []
        elif name in _LISTS:
            found[_LISTS[name]] = [
                parameters(each) if isinstance(each, dict) else each for each in _numbered(value)
            ]
        elif name in _MAPS:
            field, key = _MAPS[name]
            pairs = [each for each in _numbered(value) if isinstance(each, dict)]
            found[field] = {str(each.get(key, "")): each.get("Value", "") for each in pairs}
    if "Tags" in found:
        found["tags"] = found["Tags"]  # as CreateQueue has it
    return found


def _numbered(fields: Mapping[str, Any]) -> list[Any]:
    """`1`, `2`, … in order."""
    if not all(name.isascii() and name.isdecimal() and len(name) < 10 for name in fields):
        raise invalid("Elements of a list are numbered from 1.")
    return [fields[name] for name in sorted(fields, key=int)]


class AskedByForm(Asked):
    """Answers with XML."""

    __slots__ = ("_action",)

    def __init__(self, asked: Asked, action: str) -> None:
        super().__init__(asked.call, asked.scheme)
        self._action = action

    def give(self, result: object) -> None:
        action = self._action
        said = "".join(_elements(msgspec.to_builtins(result), f"{action}ResultEntry"))
        said = f"<{action}Result>{said}</{action}Result>"  # also of nothing: boto3 1.26 asks for it
        about = f"<RequestId>{_text(self.call.request_id)}</RequestId>"
        about = f"<ResponseMetadata>{about}</ResponseMetadata>"
        self._answer(f'<{action}Response xmlns="{_SPACE}">{said}{about}</{action}Response>', 200)

    def refuse(self, error: SqsError) -> None:
        said = (
            f"<Type>{error.fault}</Type><Code>{error.code}</Code>"
            f"<Message>{_text(error.message)}</Message><Detail/>"
        )
        about = f"<RequestId>{_text(self.call.request_id)}</RequestId>"
        self._answer(
            f'<ErrorResponse xmlns="{_SPACE}"><Error>{said}</Error>{about}</ErrorResponse>',
            error.status,
        )

    def _answer(self, text: str, status: int) -> None:
        headers = (("x-amzn-RequestId", self.call.request_id),)
        self.call.respond(f'<?xml version="1.0"?>{text}'.encode(), status, headers, _XML)


def _elements(fields: Mapping[str, Any], entry: str) -> Iterator[str]:
    """`entry`: the name of what a batch has done."""
    for name, value in fields.items():
        element, key = _REPEATED.get(name, (entry if name == "Successful" else name, ""))
        if isinstance(value, dict) and key:
            for one, its in value.items():
                yield f"<{element}><{key}>{_text(one)}</{key}>{_element('Value', its)}"
                yield f"</{element}>"
        elif isinstance(value, list):
            yield from (_element(element, its) for its in value)
        else:
            yield _element(element, value)


def _element(name: str, value: Any) -> str:
    if isinstance(value, dict):
        return f"<{name}>{''.join(_elements(value, ''))}</{name}>"
    if isinstance(value, bool):
        value = "true" if value else "false"
    return f"<{name}>{_text(str(value))}</{name}>"


def _text(text: str) -> str:
    """What XML cannot say becomes U+FFFD: else no parser would read the rest of the answer."""
    escaped = escape(_NO_XML.sub("\ufffd", text), quote=False)
    return escaped.replace("\r", "&#xD;")  # else a parser makes a line feed of it
