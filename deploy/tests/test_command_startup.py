"""Clients and their commands load no server code, because that can triple their startup time.

They load only the value types that they share with a node. A command that needs more, such as
`doctor`, imports it with `lazy`.
"""

import json
import os
import pickle
import re
import socket
import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from unittest import mock

import pytest

from secure_store.transport.tls import make_certificate
from testkit.fixtures.services import LAYOUTS, TOKEN

PACKAGES = [layout.package for layout in LAYOUTS.values()]
SERVER_LIBRARIES = {"aiohttp", "cryptography", "jwt", "prometheus_client", "sqlite3", "uvloop"}
# This pattern and the following module names are relative to a service's package.
SERVER_MODULE = re.compile(
    r"(api|config|core|dashboard|embedded|metrics|node|server|sqs|storage|transport|vault|witness"
    r"|vendor\.nodekit\.(http|lifecycle|peers))\b"
)
# The value types and pure functions that a client shares with a node.
SHARED_MODULES = {
    "lock_manager": "",
    "message_queue": "core.ids core.placement.ring",
    "mesi_cache": "core.batches core.log_labels core.near.borrower core.near_messages "
    "core.placement core.records core.step core.stored_form core.version "
    "vendor.nodekit.peers.frames",
    "secure_store": "core.access.policy core.internal_keys",
}
STATUS_MODULES = "vendor.nodekit.lifecycle.facts vendor.nodekit.lifecycle.safe_to_stop"
# The formats that only some commands need, by the package and the command's first word.
COMMAND_MODULES = {
    ("lock_manager", ("backup", "restore")): "api.backup api.schemas core.locks.commands "
    "vendor.nodekit.http.errors vendor.nodekit.http.json_body",
    ("message_queue", ("backup", "restore")): "core.backup_records core.delivery.message "
    "core.kept_retention "
    "core.messages core.operations core.pass_through core.sequence_sets",
    ("secure_store", ("token",)): "core.access.lineage core.access.token_quotas "
    "core.access.token_changes core.access.tokens",
}
# The commands that run a node or work on its files. Every other command is checked.
NODE_COMMANDS = dict.fromkeys(PACKAGES, ("dev", "doctor", "init", "serve", "token")) | {
    "secure_store": (
        *("audit", "backup", "cert", "dev", "doctor", "init", "key", "quarantine", "restore"),
        *("serve", "token bootstrap", "witness"),
    )
}
# The web backends, with the optional dependency of each.
WEB_BACKENDS = {"blocking.web_cache": "mesi_cache", "django": "django", "flask": "flask_caching"}

needs_lazy_imports = pytest.mark.skipif(
    not hasattr(sys, "lazy_modules"), reason="this Python has no lazy imports"
)


def record_loaded_modules(package, import_path, directory):
    """Return the modules that are loaded after each import of a client, and by each command."""
    clients = [package, f"{package}.client", f"{package}.blocking"]
    if package == "mesi_cache":
        clients += [f"{package}.{name}" for name, needs in WEB_BACKENDS.items() if find_spec(needs)]
    if package == "secure_store":  # Without a certificate, its commands end before they connect.
        make_certificate(directory / "server.crt", directory / "server.key", ("127.0.0.1",))
    main_file = Path(import_module(package).__file__).parents[1] / "main.py"
    arguments = [package, main_file, json.dumps(clients), json.dumps(NODE_COMMANDS[package])]
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        variables = {
            "PYTHONPATH": import_path,
            f"{package.upper()}_URL": f"https://127.0.0.1:{unused.getsockname()[1]}",
            f"{package.upper()}_TOKEN": TOKEN,
        }
        result = subprocess.run(
            [sys.executable, Path(__file__).with_name("loaded_modules.py"), *arguments],
            env=os.environ | variables,
            cwd=directory,
            input="",
            capture_output=True,
            text=True,
        )
    assert result.returncode == 0, result.stderr
    return dict(map(json.loads, result.stdout.splitlines()))


def find_server_modules(package, name, modules):
    """Return those of the modules that the client or command `name` must not load."""
    allowed = f"{SHARED_MODULES[package]} {STATUS_MODULES}".split()
    for (owner, commands), formats in COMMAND_MODULES.items():
        if owner == package and name.split()[0] in commands:
            allowed += formats.split()
    own = [each.partition(".")[2] for each in modules if each.startswith(f"{package}.")]
    return sorted(SERVER_LIBRARIES.intersection(modules)) + [
        module
        for module in filter(SERVER_MODULE.match, own)
        # A module cannot be imported without the packages that contain it.
        if not any(f"{each}.".startswith(f"{module}.") for each in allowed)
    ]


@needs_lazy_imports
@pytest.mark.parametrize("package", PACKAGES)
def test_help_loads_neither_asyncio_nor_the_client(package, import_path):
    command = [sys.executable, "-X", "importtime", "-m", package, "--help"]
    environment = os.environ | {"PYTHONPATH": import_path}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    loaded = {line.rpartition("|")[2].strip() for line in result.stderr.splitlines()}
    assert "click" in loaded
    assert not loaded & {"asyncio", "logging", "ssl", "subprocess", *SERVER_LIBRARIES}


@needs_lazy_imports
@pytest.mark.cluster
@pytest.mark.parametrize("package", PACKAGES)
def test_clients_and_their_commands_load_no_server_code(package, import_path, tmp_path):
    loaded = record_loaded_modules(package, import_path, tmp_path)
    assert ("status" if hasattr(os, "fork") else "--help") in loaded
    found = {name: find_server_modules(package, name, modules) for name, modules in loaded.items()}
    assert {name: modules for name, modules in found.items() if modules} == {}


@pytest.mark.parametrize(("script", "is_frozen"), [("lock-manager", True), ("main.py", False)])
def test_program_that_calls_a_command_is_not_frozen(script, is_frozen, monkeypatch):
    """Python would not close the files in the globals of a frozen program at exit."""
    monkeypatch.setattr(sys, "argv", [script, "locks", "--help"])
    monkeypatch.setattr("lock_manager.vendor.nodekit.system.remedies.launcher", ())
    with mock.patch("gc.freeze") as freeze, pytest.raises(SystemExit):
        import_module("lock_manager.cli.main").main()
    assert freeze.called == is_frozen


@pytest.mark.parametrize("module_name", [*PACKAGES, "mesi_cache.blocking"])
def test_lazily_imported_names_work_like_other_attributes(module_name):
    module, namespace = import_module(module_name), {}
    exec(f"from {module_name} import *", namespace)  # noqa: S102
    assert {*module.__all__} <= {*dir(module)}
    assert not hasattr(module, "Missing")
    for name in module.__all__:
        with mock.patch(f"{module_name}.{name}") as replacement:
            assert getattr(module, name) is replacement
        assert getattr(module, name) is namespace[name]
        assert pickle.loads(pickle.dumps(namespace[name])) is namespace[name]  # noqa: S301


@pytest.mark.parametrize("name", PACKAGES)
def test_package_works_after_its_removal_from_sys_modules(name, import_path):
    """`mock.patch.dict(sys.modules)` removes the packages that were imported in its block."""
    program = f"""
import sys, unittest.mock
with unittest.mock.patch.dict(sys.modules):
    import {name} as package
assert "WrongService" in dir(package) and package.WrongService and not hasattr(package, "other")
"""
    environment = os.environ | {"PYTHONPATH": import_path}
    subprocess.run([sys.executable, "-c", program], env=environment, check=True)


@pytest.mark.parametrize(
    ("name", "client_module", "node_module"),
    [
        ("MAX_REASON_CHARS", "message_queue.client._reasons", "message_queue.core.operations"),
        ("MAX_TXN_OPS", "secure_store.cli.client.transfer", "secure_store.core.keyspace.plan"),
        ("DEFAULT_CERT", "secure_store.cli.remote", "secure_store.config"),
        ("TOKEN_VARIABLE", "secure_store.cli.common", "secure_store.config"),
    ],
)
def test_constant_that_a_client_repeats_equals_the_nodes(name, client_module, node_module):
    assert getattr(import_module(client_module), name) == getattr(import_module(node_module), name)
