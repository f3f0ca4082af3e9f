"""A contract check that sends random requests generated from the service's OpenAPI document.

`FUZZ` sets the number of requests (default: 150), and `FUZZ_SEED` sets the seed (default: 0). A
failure shows the request that caused it.
"""

import json
import os
import re
from collections.abc import Callable
from random import Random
from typing import Any, Final
from urllib.parse import quote

from testkit.cluster import NoReply
from testkit.contract.service import Target

EDGE_CASES: Final[tuple[Any, ...]] = (
    *(None, True, 0, -1, 1.5, 1 << 53, 1 << 62, -(1 << 63), 1e308, "", "x" * 300, "\x00", "\ud800"),
    *("é" * 200, [], {}, [[]], {"a": {"a": {}}}, ["x"] * 2000, "../..", "<script>", "%00", "1"),
)
# The fuzzer skips streaming endpoints, because their responses never end.
_STREAMING_PATH: Final = re.compile("event|watch|stream|peer|link")


class _ValueGenerator:
    """A generator of random values for a JSON schema.

    With probability `invalid_rate`, a value is replaced by an edge case that ignores the schema.
    """

    def __init__(self, rng: Random, document: dict[str, Any], invalid_rate: float) -> None:
        self._rng = rng
        self._document = document
        self._invalid_rate = invalid_rate

    def generate(self, schema: dict[str, Any], depth: int = 0) -> Any:
        rng = self._rng
        if rng.random() < self._invalid_rate or depth > 6:
            return rng.choice(EDGE_CASES)
        if "$ref" in schema:
            return self.generate(self._resolve(schema["$ref"]), depth)
        for union in ("anyOf", "oneOf", "allOf"):
            if union in schema:
                return self.generate(rng.choice(schema[union]), depth + 1)
        if "enum" in schema:
            return rng.choice(schema["enum"])
        generators: dict[str, Callable[[], Any]] = {
            "object": lambda: self._generate_object(schema, depth),
            "array": lambda: [
                self.generate(schema.get("items") or {}, depth + 1)
                for _ in range(rng.randint(0, 3))
            ],
            "string": lambda: rng.choice(("a", "b", "contract", "kunci", "x" * 64)),
            "integer": lambda: max(schema.get("minimum", 0), rng.choice((0, 1, 2, 10))),
            "number": lambda: rng.choice((0, 1, 2.5)),
            "boolean": lambda: rng.random() < 0.5,
            "null": lambda: None,
        }
        kind = schema.get("type")
        kind = rng.choice(kind) if isinstance(kind, list) else kind
        return generators.get(str(kind), lambda: rng.choice(EDGE_CASES))()

    def _generate_object(self, schema: dict[str, Any], depth: int) -> dict[str, Any]:
        rng, required = self._rng, schema.get("required", ())
        generated = {
            name: self.generate(property_schema, depth + 1)
            for name, property_schema in schema.get("properties", {}).items()
            if rng.random() < (0.97 if name in required else 0.4)
        }
        if rng.random() < self._invalid_rate / 2:
            generated[rng.choice(("", "no_such_field", "\x00", "__proto__"))] = 1
        return generated

    def _resolve(self, reference: str) -> dict[str, Any]:
        """Return the part of the OpenAPI document that a `$ref` points to."""
        node: Any = self._document
        for part in reference.removeprefix("#/").split("/"):
            node = node[part.replace("~1", "/").replace("~0", "~")]
        assert isinstance(node, dict), reference
        return node


async def fuzzed_requests_cause_no_server_error(target: Target) -> None:
    """Check that random requests crash no node and that every error has a JSON body.

    The only acceptable 5xx statuses are 503 (Service Unavailable) and 507 (Insufficient Storage).
    """
    reply = await target.request("GET", "/openapi.json")
    assert reply.status == 200, f"GET /openapi.json: {reply}"
    document = reply.json
    rng = Random(os.environ.get("FUZZ_SEED", "0"))
    endpoints = [
        (path, method.upper(), operation)
        for path, methods in sorted(document["paths"].items())
        for method, operation in sorted(methods.items())
        if path not in target.service.skip
        and not path.startswith("/admin")
        and not _STREAMING_PATH.search(path)
    ]
    for _ in range(int(os.environ.get("FUZZ", "150"))):
        path, method, operation = rng.choice(endpoints)
        generator = _ValueGenerator(rng, document, invalid_rate=rng.choice((0.0, 0.1, 0.4)))
        request_path, body = _generate_request(rng, generator, path, operation)
        await _send_and_check(target, method, request_path, body)
    for node in target.cluster.nodes:
        assert node.running, f"{node.name} crashed"
    await target.find_writer()


def _generate_request(
    rng: Random, generator: _ValueGenerator, path: str, operation: dict[str, Any]
) -> tuple[str, bytes | None]:
    """Return the path, including the query string, and the body of a random request."""
    query = []
    for parameter in operation.get("parameters", ()):
        value = generator.generate(parameter.get("schema") or {})
        # Long waits would only slow down the fuzzer.
        value = 0 if parameter["name"] == "wait_ms" else value
        text = value if isinstance(value, str) else json.dumps(value)
        text = quote(text.encode("utf-8", "surrogatepass"), safe="")
        if parameter["in"] == "path":
            path = path.replace("{" + parameter["name"] + "}", text or "x")
        elif parameter.get("required") or rng.random() < 0.5:
            query.append(f"{parameter['name']}={text}")
    path = re.sub(r"\{\w+\}", "x", path) + ("?" + "&".join(query) if query else "")
    content = operation.get("requestBody", {}).get("content", {})
    if not content:
        return path, None
    generated = generator.generate(next(iter(content.values())).get("schema") or {})
    if isinstance(generated, dict) and "wait_ms" in generated:
        generated["wait_ms"] = 0
    return path, json.dumps(generated).encode()


async def _send_and_check(target: Target, method: str, path: str, body: bytes | None) -> None:
    async with target.client() as client:
        outcome = await client.request(method, path, body=body, timeout_s=20.0)
    summary = f"{method} {path[:300]} {(body or b'')[:300]!r}: {outcome}"
    assert not isinstance(outcome, NoReply), summary
    assert outcome.status < 500 or outcome.status in (503, 507), summary
    if outcome.body and outcome.status >= 400:
        assert isinstance(outcome.json.get("error"), str), summary


CHECKS: Final = (fuzzed_requests_cause_no_server_error,)
