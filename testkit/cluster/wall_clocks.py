"""Wall clocks of node processes that a test can set, through libfaketime."""

from pathlib import Path

_PATTERNS = ("lib/*/faketime", "lib*/faketime", "local/lib/faketime")


def find_libfaketime() -> Path | None:
    """Return the path of the thread-safe libfaketime, or None if it is not installed."""
    paths = (Path("/usr").glob(f"{pattern}/libfaketimeMT.so.1") for pattern in _PATTERNS)
    return next((path for matches in paths for path in matches), None)


class WallClocks:
    """The offset of each node's wall clock from the real one. Monotonic clocks are unaffected."""

    def __init__(self, root: Path, size: int) -> None:
        self._paths = [root / f"node{index}.faketime" for index in range(size)]
        for index in range(size):
            self.set(index, 0)

    def set(self, index: int, offset_s: int) -> None:
        """Set a node's clock ahead by `offset_s`. This also affects a node that is running."""
        temporary = self._paths[index].with_suffix(".new")
        temporary.write_text(f"{offset_s:+d}\n")
        temporary.replace(self._paths[index])

    def environment(self, index: int) -> dict[str, str]:
        """Return the variables that make a process use the clock of node `index`."""
        library = find_libfaketime()
        if library is None:
            raise RuntimeError("libfaketime is not installed")
        return {
            "LD_PRELOAD": str(library),
            "FAKETIME_TIMESTAMP_FILE": str(self._paths[index]),
            "FAKETIME_NO_CACHE": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "FAKETIME_FORCE_MONOTONIC_FIX": "0",
            "NO_FAKE_STAT": "1",
        }
