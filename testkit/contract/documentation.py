"""Checks of a node's API documentation."""

from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import Any

from testkit.contract.service import Target


async def api_is_documented(target: Target) -> None:
    """Check that every operation and field has a description, a schema and a valid example."""
    for path, content_type in (("/docs", "text/html"), ("/page/rapidoc.js", "text/javascript")):
        reply = await target.request("GET", path)
        assert (reply.status, reply.headers["content-type"].split(";")[0]) == (200, content_type)
    problems = list(find_gaps((await target.request("GET", "/openapi.json")).json))
    assert not problems, "\n".join(problems)


def find_gaps(document: Mapping[str, Any]) -> Iterator[str]:
    """Yield a message for each missing description, missing schema and bad example."""
    jsonschema = import_module("jsonschema_rs")  # This is installed with schemathesis.

    def check_example(place: str, schema: Mapping[str, Any], examples: list[Any]) -> Iterator[str]:
        if not examples:
            yield f"{place}: no example"
        validator = jsonschema.Draft202012Validator(
            {**schema, "components": document["components"]}
        )
        for example in examples:
            for error in validator.iter_errors(example):
                yield f"{place}: invalid example: {error.message}"

    for name, schema in document["components"]["schemas"].items():
        for field, definition in schema.get("properties", {}).items():
            if not definition.get("description"):
                yield f"{name}.{field}: no description"
            yield from check_example(f"{name}.{field}", definition, definition.get("examples", []))
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            place = f"{method.upper()} {path}"
            if not operation.get("description"):
                yield f"{place}: no description"
            for parameter in operation.get("parameters", ()):
                label, schema = f"{place} parameter {parameter['name']}", parameter["schema"]
                if not parameter.get("description"):
                    yield f"{label}: no description"
                yield from check_example(label, schema, schema.get("examples", []))
            messages = {"request": operation.get("requestBody", {}), **operation["responses"]}
            for status, message in messages.items():
                content = message.get("content", {}).get("application/json")
                if content is not None and "schema" not in content:
                    yield f"{place} {status}: no schema"
                elif content is not None:
                    examples = [content["example"]] if "example" in content else []
                    yield from check_example(f"{place} {status}", content["schema"], examples)


CHECKS = (api_is_documented,)
