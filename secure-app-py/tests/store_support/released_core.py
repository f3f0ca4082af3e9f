"""The replication state machine of the last release, for the simulation of a mixed pair."""

import functools
import importlib
import sys
import tempfile
from pathlib import Path
from types import ModuleType
from unittest import mock

from testkit.releases import LAST_VERSION, released_file

_CURRENT, _RELEASED = "secure_store.core.replication", "released_replication"
# The types that the simulation exchanges with a node. The tests with real nodes of both releases
# check that the messages and the stored state are compatible.
_SHARED_MODULES = ("effects", "messages", "records", "witness")
# The invariants compare a session's phase by identity, so that class is shared too.
_SHARED_PHASE = ("class Phase(", f"from {_CURRENT}.pair import Phase\nclass _ReleasedPhase(")


@functools.cache
def load_released_machine() -> ModuleType:
    """Import the last release's `machine` and its protocol rules under another package name."""
    source = released_file(LAST_VERSION, f"secure-app-py/{_CURRENT.replace('.', '/')}")
    with tempfile.TemporaryDirectory() as root, mock.patch.object(sys, "path", [root, *sys.path]):
        package = Path(root, _RELEASED)
        package.mkdir()
        for path in source.glob("*.py"):
            text = path.read_text("utf-8").replace(_CURRENT, _RELEASED)
            (package / path.name).write_text(text.replace(*_SHARED_PHASE), "utf-8")
        for name in _SHARED_MODULES:
            sys.modules[f"{_RELEASED}.{name}"] = importlib.import_module(f"{_CURRENT}.{name}")
        return importlib.import_module(f"{_RELEASED}.machine")
