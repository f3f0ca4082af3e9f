"""Copy nodekit into the `vendor/` directory of each service. `make nodekit` runs this script."""

from __future__ import annotations

import shutil
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
ORIGINAL = ROOT / "nodekit"
COPIES = tuple(
    ROOT / package / "vendor" / "nodekit"
    for package in (
        "distributed-lock-py/src/lock_manager",
        "queue-py/message_queue",
        "cache-py/mesi_cache",
        "secure-app-py/secure_store",
    )
)
NOT_SHIPPED = frozenset({"tests", "bench", "README.md", "__pycache__"})


def shipped_files(package: Path) -> dict[Path, bytes]:
    """Return the contents of the files that belong in a copy, keyed by relative path."""
    return {
        path.relative_to(package): path.read_bytes()
        for path in package.rglob("*")
        if path.is_file()
        and not path.name.startswith(".")
        and NOT_SHIPPED.isdisjoint(path.relative_to(package).parts)
    }


def main() -> None:
    """Replace each copy that differs from the original."""
    original = shipped_files(ORIGINAL)
    for copy in COPIES:
        if shipped_files(copy) == original:
            continue
        if copy.exists():
            shutil.rmtree(copy)
        for name, content in original.items():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            (copy / name).write_bytes(content)


if __name__ == "__main__":
    main()
