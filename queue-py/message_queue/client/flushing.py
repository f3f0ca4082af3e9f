"""The timing of a client's frames, which lets concurrent requests share them.

Each frame with requests costs the nodes its own peer messages and syncs, however many requests it
holds. As in Nagle's algorithm, a link therefore *lingers* after such a frame: it collects further
items until the node responds. If nothing is in flight, items leave in the same event loop
iteration.

Callers that use many queues move between the links. If each link kept its own pace, the least busy
ones would send many small frames. While a frame with several requests is in flight, the other links
therefore linger too, and all links then send together. A slow node does not delay the other links.
"""

import asyncio
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from message_queue.client.link import Link

LINGER_S: Final = 0.02
"""How long after a frame its response is awaited. It exceeds the usual duration of a commit."""
RESUME_ITERATIONS: Final = 2
"""The further loop iterations in which a response reaches concurrent producers, and their next
calls reach the links. Each passes through the task of its line (see `_producing.py`)."""


class FlushScheduler:
    """The scheduler that decides when each link of a client sends its collected items."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[Link, None] = {}
        """An ordered set of the links that have items to send."""
        self._deadlines: dict[Link, float] = {}
        """Until when each link lingers that has had no response since its latest requests."""
        self._shared_deadlines: dict[Link, float] = {}
        """Those of `_deadlines` that apply to all links."""
        self._slow: set[Link] = set()
        """The links whose node has missed a deadline and has not met one since."""
        self._handle: asyncio.Handle | None = None
        self._iterations_to_wait = 0
        self._due_s = 0.0
        """When `_handle` runs, or 0 if it runs in the next event loop iteration."""

    def is_idle(self, link: Link) -> bool:
        """Return whether a link has no items to send, and no other link makes it linger."""
        return link not in self._waiting and not self._shared_deadlines

    def add(self, link: Link) -> None:
        """Flush a link as soon as it need not linger."""
        if link not in self._waiting:
            self._waiting[link] = None
            self._schedule()

    def remove(self, link: Link) -> None:
        """Forget a closed link."""
        self._waiting.pop(link, None)
        self.on_response(link)
        self._slow.discard(link)

    def on_requests_sent(self, link: Link, count: int) -> None:
        """Start lingering, because a link has sent requests."""
        if link in self._deadlines:
            self._slow.add(link)
            self._shared_deadlines.pop(link, None)
        self._deadlines[link] = self._loop.time() + LINGER_S
        if count > 1 and link not in self._slow:
            self._shared_deadlines[link] = self._deadlines[link]

    def on_response(self, link: Link) -> None:
        """Stop lingering for a link.

        Call this after the callers' futures are resolved. The callers then resume before the flush,
        and their next requests join it.
        """
        deadline_s = self._deadlines.pop(link, None)
        if deadline_s is None:
            return
        if self._shared_deadlines.pop(link, None) is not None:
            self._iterations_to_wait = RESUME_ITERATIONS
        if self._loop.time() < deadline_s:
            self._slow.discard(link)
        else:
            self._slow.add(link)
        self._schedule()

    def _due_times_s(self) -> dict[Link, float]:
        """Return until when each waiting link lingers."""
        shared_s = max(self._shared_deadlines.values(), default=0.0)
        return {link: max(self._deadlines.get(link, 0.0), shared_s) for link in self._waiting}

    def _schedule(self) -> None:
        """Make `_run` run when the first waiting link is due."""
        due_s = min(self._due_times_s().values()) if self._waiting else None
        if self._handle is not None:
            if due_s == self._due_s:
                return
            self._handle.cancel()
            self._handle = None
        if due_s is None:
            return
        self._due_s = due_s
        if due_s > self._loop.time():
            self._handle = self._loop.call_at(due_s, self._run)
        else:
            self._handle = self._loop.call_soon(self._run)

    def _run(self) -> None:
        if self._iterations_to_wait:
            self._iterations_to_wait -= 1
            self._handle = self._loop.call_soon(self._run)
            return
        self._handle = None
        now_s = max(self._due_s, self._loop.time())  # A timer can run slightly early.
        for link in [link for link, due_s in self._due_times_s().items() if due_s <= now_s]:
            del self._waiting[link]
            link.flush()
        self._schedule()
