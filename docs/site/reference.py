"""The reference pages, generated from the code.

Flags and subcommands come from each command's own help. Metrics and the HTTP API come from a
cluster that runs on loopback while the site is built.
"""

import contextlib
import inspect
import io
import json
import tempfile
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

import click
from prometheus_client.parser import text_string_to_metric_families

from testkit.cluster import unverified_tls_context
from testkit.fixtures.clusters import LiveCluster
from testkit.fixtures.services import LAYOUTS, TOKEN, Layout

TITLES = {"lock": "Lock manager", "queue": "Queue", "cache": "Cache", "secure": "Secure store"}
# Public modules besides each package itself and its `blocking` module.
EXTRA_MODULES = {"cache": ("mesi_cache.django", "mesi_cache.flask")}


def generate_pages() -> dict[str, str]:
    """Return the Markdown of each reference page, by its path on the site."""
    pages = {"reference/fixtures.md": _fixtures_page()}
    for name, layout in LAYOUTS.items():
        metrics, openapi = _query_cluster(layout)
        title = TITLES[name]
        pages |= {
            f"reference/{name}/python.md": _python_page(title, layout),
            f"reference/{name}/command.md": _command_page(layout.package),
            f"reference/{name}/metrics.md": _metrics_page(title, metrics),
            f"reference/{name}/http.md": _http_page(title, json.loads(openapi)),
        }
    return pages


def _query_cluster(layout: Layout) -> tuple[str, str]:
    """Start a cluster, and return its Prometheus metrics and its OpenAPI document."""
    headers = {"Authorization": f"Bearer {TOKEN}"} if layout.scheme == "https" else {}
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}),
        urllib.request.HTTPSHandler(context=unverified_tls_context()),
    )
    opener.addheaders = list(headers.items())
    with (
        tempfile.TemporaryDirectory() as directory,
        contextlib.closing(LiveCluster(layout, Path(directory))) as cluster,
    ):
        cluster.begin()
        with (
            opener.open(f"{cluster.url}/metrics?format=prometheus") as metrics,
            opener.open(f"{cluster.url}/openapi.json") as openapi,
        ):
            return metrics.read().decode(), openapi.read().decode()


def _table(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [headers, ["---"] * len(headers), *rows]
    cells = [[" ".join(cell.split()).replace("|", "\\|") for cell in line] for line in lines]
    return "".join(f"| {' | '.join(line)} |\n" for line in cells) + "\n"


# The Python API


def _python_page(title: str, layout: Layout) -> str:
    parts = [f"# {title}: Python API\n"]
    documented: list[object] = []
    for module_name in (
        layout.package,
        f"{layout.package}.blocking",
        *EXTRA_MODULES.get(layout.name, ()),
    ):
        module = import_module(module_name)
        parts.append(f"## `{module_name}`\n\n::: {module_name}\n{_MODULE_DOCSTRING_ONLY}")
        for member in sorted((getattr(module, name) for name in module.__all__), key=_rank):
            if member not in documented and (inspect.isclass(member) or inspect.isfunction(member)):
                documented.append(member)
                parts.append(f"::: {member.__module__}.{member.__qualname__}\n")
    return "\n".join(parts)


def _rank(member: object) -> tuple[bool, bool]:
    """Order clients first and exceptions last."""
    is_client = getattr(member, "__name__", "").endswith(("Client", "Node"))
    return not is_client, inspect.isclass(member) and issubclass(member, BaseException)


_MODULE_DOCSTRING_ONLY = """\
    options:
      members: false
      show_root_heading: false
      show_root_toc_entry: false
"""


def _fixtures_page() -> str:
    return (
        f"# pytest fixtures\n\n::: testkit.fixtures.plugin\n{_MODULE_DOCSTRING_ONLY}\n"
        "::: testkit.fixtures.nodes.LiveNode\n\n"
        "::: testkit.fixtures.clusters.LiveCluster\n"
    )


# Flags and subcommands


def _command_page(package: str) -> str:
    program: click.Group = import_module(f"{package}.cli.main").main
    parts = [
        f"# `{program.name}`: flags and subcommands\n\n"
        "The flags of `serve` are also those of `main.py`.\n"
    ]
    for words in _command_paths(program, ()):
        output = io.StringIO()
        with contextlib.redirect_stdout(output), contextlib.suppress(SystemExit):
            program.main([*words, "--help"], prog_name=program.name, terminal_width=100)
        heading = " ".join((str(program.name), *words))
        parts.append(f"## `{heading}`\n\n```text\n{output.getvalue().strip()}\n```\n")
    return "\n".join(parts)


def _command_paths(command: click.Command, words: tuple[str, ...]) -> Iterator[tuple[str, ...]]:
    yield words
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            if subcommand is not None and not subcommand.hidden:
                yield from _command_paths(subcommand, (*words, name))


# Metrics


def _metrics_page(title: str, exposition: str) -> str:
    rows = []
    for family in text_string_to_metric_families(exposition):
        name = f"{family.name}_total" if family.type == "counter" else family.name
        labels = sorted({label for sample in family.samples for label in sample.labels} - {"le"})
        label_text = ", ".join(f"`{label}`" for label in labels)
        rows.append((f"`{name}`", family.type, label_text, family.documentation))
    return (
        f"# {title}: metrics\n\nEach node serves these metrics at `/metrics?format=prometheus`.\n\n"
        + _table(("Metric", "Type", "Labels", "Meaning"), sorted(rows))
    )


# The HTTP API


def _http_page(title: str, document: Mapping[str, Any]) -> str:
    parts = [
        f"# {title}: HTTP API\n\nEach node serves an interactive version at `/docs`.\n",
        f"{document['info']['description']}\n",
    ]
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            parts.append(f"## `{method.upper()} {path}`\n\n{_describe_operation(operation)}")
    parts.append("## Schemas\n")
    for name, schema in sorted(document["components"]["schemas"].items()):
        required = schema.get("required", ())
        rows = [
            _field_row(field, definition, definition, is_required=field in required)
            for field, definition in schema.get("properties", {}).items()
        ]
        table = _table(("Field", "Type", "Description"), rows) if rows else _type_name(schema)
        parts.append(
            f"### {name} {{#schema-{name}}}\n\n{schema.get('description', '')}\n\n{table}\n"
        )
    return "\n".join(parts)


def _describe_operation(operation: Mapping[str, Any]) -> str:
    text = f"{operation.get('description') or operation['summary']}\n\n"
    parameters = [
        _field_row(item["name"], item["schema"], item, is_required=item.get("required", False))
        for item in operation.get("parameters", ())
    ]
    if parameters:
        text += _table(("Parameter", "Type", "Description"), parameters)
    if "requestBody" in operation:
        text += f"Request body: {_content_type_name(operation['requestBody'])}\n\n"
    responses = [
        (status, _content_type_name(response), response["description"])
        for status, response in operation["responses"].items()
    ]
    return text + _table(("Status", "Body", "Meaning"), responses)


def _field_row(
    name: str, schema: Mapping[str, Any], described: Mapping[str, Any], *, is_required: bool
) -> tuple[str, str, str]:
    notes = [described.get("description") or schema.get("description", "")]
    if is_required:
        notes.append("Required.")
    elif schema.get("default") is not None:
        notes.append(f"Default: `{json.dumps(schema['default'])}`.")
    return f"`{name}`", _type_name(schema), " ".join(notes)


def _content_type_name(message: Mapping[str, Any]) -> str:
    for media_type, content in message.get("content", {}).items():
        is_json = media_type == "application/json" and "schema" in content
        return _type_name(content["schema"]) if is_json else f"`{media_type}`"
    return ""


def _type_name(schema: Mapping[str, Any]) -> str:
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](#schema-{name})"
    if "anyOf" in schema:
        return " or ".join(map(_type_name, schema["anyOf"]))
    if "enum" in schema:
        return ", ".join(f"`{json.dumps(value)}`" for value in schema["enum"])
    if schema.get("type") == "array" and isinstance(schema.get("items"), dict):
        return f"list of {_type_name(schema['items'])}"
    if isinstance(schema.get("additionalProperties"), dict):
        return f"map of {_type_name(schema['additionalProperties'])}"
    return str(schema.get("type", "any"))
