"""Check that the modules of the regrouped directories still import under their released names."""

import os
import subprocess
import sys
from importlib import import_module, reload

import pytest

from testkit.releases import released_file

pytestmark = pytest.mark.full

PACKAGES = (
    "distributed-lock-py/src/lock_manager",
    "queue-py/message_queue",
    "cache-py/mesi_cache",
    "secure-app-py/secure_store",
)
DIRECTORIES = ("api", "cli", "client", "core", "node", "storage", "vendor/nodekit/client")
# Internal modules that were deleted without a successor, mostly with the old peer protocols.
DELETED = {
    "lock_manager.node.upgrade_gate",
    "message_queue.core.topic_versions",
    "message_queue.node.deferred_matching",
}


@pytest.mark.parametrize("package", PACKAGES)
def test_released_import_paths_work(package):
    root, missing = released_file("0.5.0", package), set()
    for directory in DIRECTORIES:
        for file in (root / directory).rglob("[!_]*.py"):
            name = ".".join(file.relative_to(root.parent).with_suffix("").parts)
            try:
                import_module(name)
            except ModuleNotFoundError:
                missing.add(name)
    assert missing == {name for name in DELETED if name.startswith(root.name)}


@pytest.mark.parametrize(
    ("package", "name"),
    [
        ("lock_manager.vendor.nodekit.client.transport", "Transport"),
        ("message_queue.node.routing", "Router"),
        ("secure_store.storage.database", "Database"),
        ("secure_store.storage.writer", "Writer"),
    ],
)
def test_package_has_the_names_of_the_module_that_it_replaced(package, name):
    assert getattr(import_module(package), name).__name__ == name


@pytest.mark.parametrize(
    ("module", "names"),
    [
        ("holds", "CallerClaim Hold acquire_wait_ms is_busy select_owned"),
        ("nesting", "ClientHolds"),
        ("owners", "Caller Lookup Owner calling_frame check_owner"),
        ("selection", "LockHolds"),
        ("statements", "PairedExit Statement take_statement"),
    ],
)
def test_former_modules_of_the_lock_client_have_the_names_that_still_exist(module, names):
    assert set(names.split()) <= set(vars(import_module(f"lock_manager.client.{module}")))


def test_former_name_leads_to_the_module_itself():
    assert import_module("secure_store.core.kv") is import_module("secure_store.core.keyspace.kv")


def test_queue_client_keeps_its_earlier_members_after_a_reload():
    client = reload(import_module("message_queue.client"))
    assert hasattr(client.QueueClient, "held")
    assert hasattr(client.Message, "receipt")


@pytest.mark.parametrize("name", ["lock_manager", "message_queue", "mesi_cache", "secure_store"])
def test_package_works_after_its_removal_from_sys_modules(name):
    """`mock.patch.dict(sys.modules)` removes the packages that were imported in its block."""
    program = f"""
import sys, unittest.mock
with unittest.mock.patch.dict(sys.modules):
    import {name} as package
assert "WrongService" in dir(package) and package.WrongService and not hasattr(package, "other")
"""
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run([sys.executable, "-c", program], env=environment, check=True)
