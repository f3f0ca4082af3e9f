"""Storage of results in the tables of docs/speed.md."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from testkit.bench.report import format_header, format_row

END_MARKER: Final = "<!-- end of results -->"


@dataclass(frozen=True, slots=True)
class PageTable:
    """A generated table in a Markdown page, between `<!-- results: NAME -->` and `END_MARKER`.

    Attributes:
        path: The page.
        name: The name in the opening marker.
        columns: The column titles.
        keys: The leading cells of each row that the table can have, in the table's order.
    """

    path: Path
    name: str
    columns: Sequence[str]
    keys: Sequence[Sequence[str]]

    @property
    def marker(self) -> str:
        """The comment that opens the table."""
        return f"<!-- results: {self.name} -->"

    def exists(self) -> bool:
        """Return whether the page has both markers."""
        return self.path.is_file() and END_MARKER in self._read().partition(self.marker)[2]

    def store(self, caption: str, cells: Sequence[str]) -> None:
        """Replace the caption, and add a row or replace the one with the same key."""
        before, _, rest = self._read().partition(self.marker)
        table, _, after = rest.partition(END_MARKER)
        lines = [*table.splitlines(), format_row(cells)]
        prefixes = map(format_row, self.keys)
        rows = {prefix: line for prefix in prefixes for line in lines if line.startswith(prefix)}
        table = "\n".join([caption, "", format_header(self.columns), *rows.values()])
        text = f"{before}{self.marker}\n\n{table}\n\n{END_MARKER}{after}"
        self.path.write_text(text, encoding="utf-8")

    def read_row(self, key: Sequence[str]) -> dict[str, str]:
        """Return the cells of the row with these leading cells, by column."""
        table = self._read().partition(self.marker)[2].partition(END_MARKER)[0]
        (line,) = (line for line in table.splitlines() if line.startswith(format_row(key)))
        return dict(zip(self.columns, line[2:-2].split(" | "), strict=True))

    def _read(self) -> str:
        return self.path.read_text(encoding="utf-8")
