"""The results of the node's listings and bulk deletions, and the receiver of a call's response."""

from collections.abc import Mapping
from typing import NamedTuple, Protocol

from mesi_cache.core.step import Response


class KeyPage(NamedTuple):
    """One page of a key listing. `next_cursor` is None after the last page."""

    keys: list[str]
    next_cursor: str | None
    listed_ms: Mapping[str, float]  # When each home listed its part, by its own clock.


class BulkDeletion(NamedTuple):
    """The result of deleting a page's uncached keys."""

    deleted: int
    remaining: list[str]  # The keys that may still have a value.
    is_exact: bool  # False if a home may have deleted more values than `deleted` includes.


class Listener(Protocol):
    """The receiver of one response. An `asyncio.Future` satisfies this protocol."""

    def done(self) -> bool:
        """Return whether the response is no longer needed."""

    def set_result(self, response: Response, /) -> None:
        """Deliver the response. The node calls this at most once, and only if `done()` is false."""
