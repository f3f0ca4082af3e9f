"""`python -m testkit.bench wide`. No test depends on a measured speed."""

import dataclasses
import re
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from types import CodeType, FunctionType
from unittest.mock import MagicMock

import click
import pytest

from testkit.bench import servers
from testkit.bench.__main__ import main
from testkit.bench.servers import import_service
from testkit.bench.wide import cli
from testkit.bench.wide.growth import Growth, format_table
from testkit.bench.wide.services import SERVICES, cache, queue, store
from testkit.bench.wide.table import Axis, Row
from testkit.bench.wide.usage import Usage
from testkit.cluster import Reply
from testkit.cluster.client_calls import public_methods
from testkit.fixtures.services import LAYOUTS
from testkit.sim.loading import ROOT

linux_only = pytest.mark.skipif(not servers.HAS_PROC, reason="reads /proc")
each_service = pytest.mark.parametrize("service", SERVICES, ids=lambda service: service.name)

CLASSES = {
    "lock": ("LockClient", "Lock", "LockHandle"),
    "queue": ("QueueClient", "Message"),
    "cache": ("CacheClient", "Memoized"),
    "store": ("SecureClient",),
}
# The methods, routes and commands that have no row, by the reason.
EXEMPTIONS = {
    "sends no request": (
        "close, inner, reset_state, locked, wait_lost, key, context, make_key, validate_key, "
        "make_and_validate_key, get_backend_timeout, "
        "init, cert, key make, token bootstrap, token create, token list, token revoke"
    ),
    "is the common part of methods that have rows": "ask, rows",
    "serves a static file": "GET /, GET /docs, GET /openapi.json, GET /page/{file}",
    "runs until it is stopped": "serve, dev, witness, watch, GET /events",
    "is measured through the clients or the command": (
        "GET /stream, GET /watch, POST /admin/restore"
    ),
    "needs a stopped node, a new cluster or a fault": (
        "doctor, restore, recover, quarantine, POST /admin/recover"
    ),
    "needs several nodes": (
        "members add, members remove, join, leave, transfer, promote, POST /admin/members, "
        "POST /admin/join, POST /admin/leave, POST /admin/transfer, POST /admin/promote, "
        "POST /cancel, GET /audit/anchors"
    ),
    "works only once on the same data": (
        "adopt_tokens, token adopt, POST /tokens/adopt, audit archive"
    ),
    "is always refused": "add_permission, remove_permission, vault/unknown, vault/unsupported_auth",
    "depends on the timing of a background task": "cancel_message_move_task",
    "starts a rewrite of all data in the background": "key rotate, POST /admin/rotate",
}
EXEMPT = {name for names in EXEMPTIONS.values() for name in names.split(", ")}


def list_references(call: FunctionType) -> set[object]:
    """Return the names and constants in a call, and in the helpers of its module that it uses."""
    references: set[object] = set()
    pending = [call.__code__]
    while pending:
        code = pending.pop()
        new_references = {*code.co_names, *code.co_consts} - references
        references |= new_references
        for reference in new_references:
            helper = call.__globals__.get(reference)
            if isinstance(reference, CodeType):
                pending.append(reference)
            elif isinstance(helper, FunctionType) and helper.__globals__ is call.__globals__:
                pending.append(helper.__code__)
    return references


def find_unmeasured(service, interface, operations) -> set[str]:
    """Return the operations that no measured call of an interface names."""
    calls = [row.calls[interface] for row in service.rows if interface in row.calls]
    return set(operations) - {reference for call in calls for reference in list_references(call)}


def list_methods(service, interface) -> set[str]:
    package = LAYOUTS[service.layout].package
    module = import_service(package + ".blocking" * (interface == "blocking"))
    classes = [getattr(module, name) for name in CLASSES[service.name] if hasattr(module, name)]
    return public_methods(*classes)


def list_commands(command, words=()) -> Iterator[str]:
    command = command.load() if hasattr(command, "load") else command
    if isinstance(command, click.Group):
        for name, subcommand in command.commands.items():
            yield from list_commands(subcommand, (*words, name))
    else:
        yield " ".join(words)


@each_service
@pytest.mark.parametrize("interface", ["asyncio", "blocking"])
def test_each_client_method_has_a_row(service, interface):
    # A decorator's result is measured, so the call of `memoize` itself is a preparation.
    methods = list_methods(service, interface) - {"memoize"}
    assert find_unmeasured(service, interface, methods) - EXEMPT == set()


@each_service
def test_each_command_has_a_row(service):
    program = import_service(f"{LAYOUTS[service.layout].package}.cli.main").main
    assert find_unmeasured(service, "command", list_commands(program)) - EXEMPT == set()


@each_service
@pytest.mark.cluster
async def test_each_route_has_a_row(service):
    async with (
        servers.Testbed(settle_s=0).run_service(service.layout, size=1) as cluster,
        cluster.client(0) as client,
    ):
        reply = await client.get("/openapi.json")
    assert isinstance(reply, Reply)
    paths = reply.json["paths"]
    routes = [f"{method.upper()} {path}" for path in paths for method in paths[path]]
    assert find_unmeasured(service, "http", routes) - EXEMPT == set()


@pytest.mark.parametrize(
    ("interface", "module", "function"),
    [("sqs", "dispatch", "_build_action_table"), ("sns", "sns.actions", "build_action_table")],
)
def test_each_sqs_and_sns_action_has_a_row(interface, module, function):
    build_table = getattr(import_service(f"message_queue.sqs.{module}"), function)
    methods = [
        re.sub(r"(?<=.)([A-Z])", r"_\1", name).lower()
        for name, action in build_table(MagicMock(), MagicMock()).items()
        if action.params_type.__name__ != "_AnyParams"  # The type of the unsupported actions.
    ]
    assert find_unmeasured(queue.SERVICE, interface, methods) - EXEMPT == set()


@pytest.mark.full
def test_each_django_method_has_a_row():
    methods = public_methods(import_service("mesi_cache.django").ClientCache)
    # The methods with the prefix `a` run the others in a thread, and `decr` calls `incr`.
    methods -= {f"a{name}" for name in methods} | {"decr", "decr_version"}
    assert find_unmeasured(cache.SERVICE, "django", methods) - EXEMPT == set()


@pytest.mark.full
def test_each_vault_action_has_a_row():
    routes = import_service("secure_store.vault.routes").ROUTES
    table = import_service("secure_store.vendor.nodekit.http.routes").RouteTable(routes)
    unmeasured = {route.action for route in routes if route.action.startswith("vault/")}

    def record_request(method, url, **_):
        path = url.removeprefix("http://127.0.0.1")
        unmeasured.discard(table.find(method.upper().replace("LIST", "GET"), path)[0].action)
        return MagicMock(ok=True)

    session = MagicMock(request=record_request)
    client = import_module("hvac").Client("http://127.0.0.1", "token", session=session)
    case = MagicMock(client=client, new_name="b", value="c", names=["d"], records=[])
    case.name = "a"
    for row in store.SERVICE.rows:
        if "vault" in row.calls:
            row.calls["vault"](case)
    assert unmeasured - EXEMPT == set()


def test_rows_have_distinct_names():
    names = [f"{service.name}.{row.name}" for service in SERVICES for row in service.rows]
    assert len(set(names)) == len(names)


@pytest.mark.parametrize(
    ("costs", "excess"),
    [
        ((5, 5), 1),
        ((5, 50), 10),
        ((1, 11, 101), 1),
        ((1, 11, 1001), 9.91),
        ((100, 150, 1200), 2),  # The cost grows less than tenfold, but its variable part more.
        ((100, 99, 110), 0.3),  # The first two costs differ only by noise.
    ],
)
def test_excess_compares_the_growth_with_the_need(costs, excess):
    cpu_s = [Usage(cost, 0) for cost in costs]
    growth = Growth("row", "http", Axis.SIZE, 10_000, cpu_s, [Usage(1 << 30, 1 << 30), Usage(0, 0)])
    assert growth.excess == pytest.approx(excess, abs=0.01)


def test_table_has_the_worst_line_first_and_marks_the_figure():
    def create_growth(row, interface, node_s, client_s):
        cpu_s = [Usage(0.01, 0.01), Usage(node_s, client_s)]
        return Growth(row, interface, Axis.BULK, 2000, cpu_s, [Usage(1024, 2048)] * 2)

    growths = [
        create_growth("a", "vault", 0.01, 0.5),  # The client of another project does not count.
        create_growth("b", "asyncio", 0.01, 0.03),
        create_growth("c", "http", 0.1, 0.01),
    ]
    assert format_table(growths).splitlines()[2:] == [
        "| **9.4** | c | http | bulk 2,000 | constant | **10 → 100** | 10 → 10 | 1.0 → 1.0 | 2.0 → 2.0 |",  # noqa: E501
        "| **2.9** | b | asyncio | bulk 2,000 | constant | 10 → 10 | **10 → 30** | 1.0 → 1.0 | 2.0 → 2.0 |",  # noqa: E501
        "| 1.0 | a | vault | bulk 2,000 | constant | 10 → 10 | 10 → 500 | 1.0 → 1.0 | 2.0 → 2.0 |",
    ]


@linux_only
@pytest.mark.cluster
@pytest.mark.full
@pytest.mark.timeout(600)
@each_service
def test_every_row_works_on_each_of_its_axes(service):
    command = [sys.executable, "-m", "testkit.bench", "wide", "--scale=0.001", "--seconds=0"]
    result = subprocess.run(
        [*command, service.name], cwd=ROOT, capture_output=True, encoding="utf-8", check=False
    )
    assert result.returncode == 0, result.stderr
    lines = [line.split(" | ") for line in result.stdout.splitlines() if " → " in line]
    assert {(row, interface, axis.split()[0]) for _, row, interface, axis, *_ in lines} == {
        (f"{service.name}.{row.name}", interface, axis.value)
        for row in service.rows
        for axis in row.needs
        for interface in row.list_interfaces(axis)
    }


@linux_only
@pytest.mark.cluster
@pytest.mark.full
def test_failed_calls_are_reported_and_get_no_figures(monkeypatch, capsys):
    rows = [
        Row("request", http=lambda x: x.http("POST /write")),
        Row("command", command=lambda x: x.run("get", x.name)),
        Row("miss", finds=True, asyncio=lambda x: x.client.get(x.name)),
        Row("works", asyncio=lambda x: x.client.get(x.name)),
    ]
    monkeypatch.setattr(cli, "SERVICES", [dataclasses.replace(cache.SERVICE, rows=rows)])
    assert cli.main(["--scale=0.001", "--seconds=0", "--axis=entries"]) == 1
    output, errors = capsys.readouterr()
    assert [row.name for row in rows if f"| cache.{row.name} |" in output] == ["works"]
    assert [row.name for row in rows if f"FAILED cache.{row.name}," not in errors] == ["works"]


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["queue.send"], "there is no service or row queue.send"),
        (["--scale=2"], "at most 1"),
        (["--seconds=nan"], "0 or a positive number"),
    ],
)
def test_invalid_arguments_are_rejected(argv, message, capsys):
    with pytest.raises(SystemExit):
        main(["wide", *argv])
    assert message in capsys.readouterr().err
