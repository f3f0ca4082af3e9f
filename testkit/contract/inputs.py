"""A contract check that no write ignores an input. The cases come from the OpenAPI document."""

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import quote, urlencode

from testkit.contract.service import Target

GUARDS: Final = {
    "Idempotency-Key": "order-17",
    "If-Match": '"77"',
    "If-None-Match": "*",
    "If-Unmodified-Since": "Thu, 01 Jan 2026 00:00:00 GMT",
}
WRITING_GETS: Final = ("/consume",)


@dataclass(frozen=True)
class _Mistake:
    """An addition to a valid request, and the texts that its error must contain."""

    expected: tuple[str, ...]
    query: Mapping[str, str] = field(default_factory=dict)
    body: Mapping[str, Any] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)


def _list_mistakes(parameters: Mapping[str, str], body_fields: list[str]) -> Iterator[_Mistake]:
    """Yield the misplaced and misspelled inputs of a route. `parameters` maps names to places."""
    query_names = [name for name, place in parameters.items() if place == "query"]
    yield _Mistake(("zzz",), query={"zzz": ""})
    yield _Mistake(("zzz",) if body_fields else ("takes no body",), body={"zzz": 1})
    for name in query_names:
        yield _Mistake((f"Did you mean {name},",), query={name.upper(): "1"})
        if name not in body_fields:
            yield _Mistake((name,), body={name: 1})
    for name in body_fields:
        yield _Mistake((f"Did you mean {name}?",), body={name.upper(): 1})
        if name not in query_names:
            yield _Mistake((f"{name}, as a field of the JSON body",), query={name: "1"})
    for name, value in GUARDS.items():
        if name not in parameters:
            yield _Mistake((f"does not evaluate {name}",), headers={name: value})


async def undeclared_inputs_of_writes_are_400(target: Target) -> None:
    """Check that each write rejects each misplaced or misspelled input, and changes nothing."""
    await target.find_writer()
    reply = await target.request("GET", "/openapi.json")
    assert reply.status == 200, reply
    document = reply.json
    data_before = (await target.request("GET", target.service.data)).json
    writes = [
        (method.upper(), path, operation)
        for path, operations in document["paths"].items()
        for method, operation in operations.items()
        if method != "get" or path in WRITING_GETS
    ]
    assert len(writes) > 5, writes
    for method, path, operation in writes:
        await _check_write(target, document, method, path, operation)
    assert (await target.request("GET", target.service.data)).json == data_before


async def _check_write(
    target: Target, document: Mapping[str, Any], method: str, path: str, operation: Any
) -> None:
    # The examples are changed to name the data that the service's example POST has stored.
    stored = target.service.post_body
    parameters = {parameter["name"]: parameter for parameter in operation.get("parameters", ())}
    examples = {
        name: stored.get(name, parameter["schema"]["examples"][0])
        for name, parameter in parameters.items()
        if parameter.get("required")
    }
    query = {name: value for name, value in examples.items() if f"{{{name}}}" not in path}
    path = re.sub(r"\{(\w+)\}", lambda match: quote(examples[match[1]], safe=""), path)
    body, body_fields = {}, []
    if content := operation.get("requestBody", {}).get("content", {}).get("application/json"):
        body = {name: stored.get(name, value) for name, value in content["example"].items()}
        schema_name = re.findall(r"schemas/(\w+)", json.dumps(content["schema"]))[0]
        body_fields = list(document["components"]["schemas"][schema_name]["properties"])
    places = {name: parameter["in"] for name, parameter in parameters.items()}
    for mistake in _list_mistakes(places, body_fields):
        if mistake.body and path in target.service.raw_body_paths:
            continue
        fields = {**body, **mistake.body}
        url = f"{path}?{urlencode({**query, **mistake.query})}".removesuffix("?")
        reply = await target.request(
            method,
            url,
            body=json.dumps(fields).encode() if fields else None,
            headers=mistake.headers,
        )
        summary = f"{method} {url} {fields} {mistake.headers}: {reply}"
        assert reply.status == 400, summary
        assert all(text in reply.text for text in mistake.expected), summary


CHECKS: Final = (undeclared_inputs_of_writes_are_400,)
