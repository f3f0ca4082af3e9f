"""Selection of the node to try next while the client looks for the primary."""

from __future__ import annotations

from collections.abc import Sequence


class Search:
    """The search for the primary during one request.

    It starts at the node that served the previous request and follows redirects. If a node fails,
    it moves on to the next configured URL, because a redirect may name an address that the client
    cannot reach.
    """

    def __init__(self, urls: Sequence[str], first: str) -> None:
        self._urls = urls
        self._at = urls.index(first) if first in urls else -1
        self.url = first

    def follow(self, told: str | None) -> None:
        """Follow a redirect to `primary_url`, or try the next URL if that is None."""
        if told is None or told == self.url:
            self.go_on()
        else:
            self.url = told

    def go_on(self) -> None:
        """Move on to the next configured URL."""
        self._at = (self._at + 1) % len(self._urls)
        self.url = self._urls[self._at]
