"""Which node to ask next: the client's knowledge of where the primary may be."""

from __future__ import annotations

from collections.abc import Sequence


class Search:
    """For one request. It begins where the last one was answered, goes where a node says that the
    primary is, and from there, if that leads nowhere, to the next of the given URLs: what a node
    says may be an address that only that node can reach."""

    def __init__(self, urls: Sequence[str], first: str) -> None:
        self._urls = urls
        self._at = urls.index(first) if first in urls else -1
        self.url = first

    def follow(self, told: str | None) -> None:
        """It is not the primary, which is there, it says (None: it does not know)."""
        if told is None or told == self.url:
            self.go_on()
        else:
            self.url = told

    def go_on(self) -> None:
        """To the next one."""
        self._at = (self._at + 1) % len(self._urls)
        self.url = self._urls[self._at]
