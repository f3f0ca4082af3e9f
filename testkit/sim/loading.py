"""Load a service's simulation harness by name, regardless of the working directory.

pytest runs with --import-mode=importlib, so a test cannot import a sibling module by name.
"""

import importlib
import importlib.util
import sys
import zlib
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from testkit.sim.driver import Scenario

ROOT: Final = Path(__file__).resolve().parents[2]
SERVICES: Final = {
    "lock": "distributed-lock-py",
    "queue": "queue-py",
    "cache": "cache-py",
    "secure": "secure-app-py",
}
IMPORT_ROOTS: Final = ("distributed-lock-py/src", "queue-py", "cache-py", "secure-app-py")


def add_import_roots() -> None:
    """Make the services and their test helpers importable from this source tree."""
    # The services come first, because an installed copy would otherwise replace a lab's own files.
    import_roots = (str(ROOT / import_root) for import_root in IMPORT_ROOTS)
    sys.path[:0] = [path for path in import_roots if path not in sys.path]
    test_dirs = (str(ROOT / service / "tests") for service in SERVICES.values())
    sys.path += [path for path in test_dirs if path not in sys.path]


def load(target: str) -> ModuleType:
    """Import a module that defines scenarios. Each file is loaded once per process.

    Args:
        target: A service name, the path of a Python file, or a module name. A service name such as
            `lock` selects that service's tests/sim/harness.py.

    Raises:
        FileNotFoundError: The file does not exist.
        ImportError: The module cannot be imported.
    """
    add_import_roots()
    if target in SERVICES:
        target = str(ROOT / SERVICES[target] / "tests" / "sim" / "harness.py")
    if not target.endswith(".py"):
        return importlib.import_module(target)
    path = Path(target).resolve()
    if not path.is_file():
        raise FileNotFoundError(f"no such simulation: {path}")
    # Derive the module name from the path, because one pytest process loads the harness.py of all
    # four services.
    name = f"{path.stem}_{zlib.crc32(str(path).encode()):08x}"
    if name in sys.modules:
        return sys.modules[name]
    if str(path.parent) not in sys.path:
        sys.path.append(str(path.parent))
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    spec.loader.exec_module(module)
    return module


def scenarios(target: str) -> dict[str, Scenario[Any]]:
    """Return a module's scenarios by name, in definition order.

    This includes scenarios in module-level lists and tuples.
    """
    by_name: dict[str, Scenario[Any]] = {}
    for value in vars(load(target)).values():
        for scenario in value if isinstance(value, list | tuple) else (value,):
            if isinstance(scenario, Scenario):
                by_name.setdefault(scenario.name, scenario)
    return by_name
