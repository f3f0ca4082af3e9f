"""Selection of the node to try next while the client looks for the primary."""

from __future__ import annotations

from collections.abc import Sequence


class PrimaryLocator:
    """The search for the primary during one request.

    It starts at the node that served the previous request and follows redirects. If a node fails,
    it moves on to the next configured URL, because a redirect may name an address that the client
    cannot reach.
    """

    def __init__(self, urls: Sequence[str], first: str) -> None:
        self._urls = urls
        self._index = urls.index(first) if first in urls else -1  # -1 advances to `urls[0]`.
        self.url = first

    def follow(self, primary_url: str | None) -> None:
        """Follow a redirect to `primary_url`, or try the next URL if that is None."""
        if primary_url is None or primary_url == self.url:
            self.advance()
        else:
            self.url = primary_url

    def advance(self) -> None:
        """Move on to the next configured URL."""
        self._index = (self._index + 1) % len(self._urls)
        self.url = self._urls[self._index]
