"""Copy nodekit into the `vendor/` directories of the other packages, and write their systemd units.

`make nodekit` runs this script.
"""

from pathlib import Path

from nodekit_modules import units

ROOT = Path(__file__).resolve().parents[1]
NODEKIT_DIR = ROOT / "nodekit"
SERVICE_PACKAGES = (
    "distributed-lock-py/src/lock_manager",
    "queue-py/message_queue",
    "cache-py/mesi_cache",
    "secure-app-py/secure_store",
)
NOT_SHIPPED = frozenset({"tests", "bench", "README.md", "__pycache__"})
# testkit can be installed on its own, so it gets copies of the modules that it needs.
LAYOUTS = Path("cli/layouts.py")
LISTENERS = Path("system/listeners.py")
TASKS = Path("system/tasks.py")
PROCESS_CONTROL = Path("system/process_control.py")  # No service imports it or gets a copy.


def shipped_files(package: Path) -> dict[Path, bytes]:
    """Return the contents of the files that belong in a copy, keyed by relative path."""
    return {
        path.relative_to(package): path.read_bytes()
        for path in package.rglob("*")
        if path.is_file()
        and not path.name.startswith(".")
        and NOT_SHIPPED.isdisjoint(path.relative_to(package).parts)
    }


def expected_copies() -> dict[Path, dict[Path, bytes]]:
    """Return the files that each copy must contain, keyed by the directory of the copy."""
    files = shipped_files(NODEKIT_DIR)
    testkit_files = {
        Path("__init__.py"): files[Path("__init__.py")],
        Path(LAYOUTS.name): files[LAYOUTS],
        Path(LISTENERS.name): files[LISTENERS],
        Path(TASKS.name): files[TASKS],
        Path(PROCESS_CONTROL.name): files.pop(PROCESS_CONTROL),
    }
    copies = {ROOT / package / "vendor" / "nodekit": files for package in SERVICE_PACKAGES}
    return {**copies, ROOT / "testkit" / "vendor": testkit_files}


def expected_units() -> dict[Path, bytes]:
    """Return the contents of the systemd units in the services' `deploy` directories."""
    expected = {}
    for package in map(Path, SERVICE_PACKAGES):
        for subcommand in ("serve", "witness") if package.name == "secure_store" else ("serve",):
            unit = units.Unit(package.name.replace("_", "-"), subcommand)
            expected[ROOT / package.parts[0] / "deploy" / unit.file_name] = unit.format()
    return expected


def main() -> None:
    """Update the files of each copy that differ from the original."""
    for directory, expected in expected_copies().items():
        current = shipped_files(directory)
        for name in current.keys() - expected.keys():
            (directory / name).unlink()
        for name, content in expected.items() - current.items():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).write_bytes(content)
    for path, content in expected_units().items():
        path.write_bytes(content)


if __name__ == "__main__":
    main()
