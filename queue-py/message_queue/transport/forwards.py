"""Operations on their way to another node and back, over the peer links.

One hop: who is asked does it or says that it is not the leader, and never asks a third. The links
may lose messages: an operation whose link broke, or that is not answered in time, has an unknown
outcome; one that never left has none.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial

from message_queue.core.operations import (
    ANEW,
    Answer,
    Cancel,
    Consume,
    Forward,
    Forwarded,
    ForwardEnded,
    NodeMessage,
    OnReply,
    Operation,
    target_of,
    unknown_outcome,
)

MAX_WAITING = 20_000
"""Operations under way to other nodes; beyond it new ones are refused."""


UNDO_WITHIN_S = 5.0
"""How long the leases of an answer can still be given back by the asker."""


NO_ANSWER = unknown_outcome("No answer from the owner")

Send = Callable[[int, NodeMessage], bool]
"""Queues a message for a peer; False: its link is down or full."""


class Forwards:
    """The asking side."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._number = 0
        self._waiting: dict[tuple[int, int], tuple[OnReply, bool]] = {}
        """(node, number) -> who waits, and whether for a consume."""

    def begin(
        self, position: int, operation: Operation, done: OnReply, order: int = 0
    ) -> Cancel | None:
        """Ask the node at `position`; `order`: see `Forward`. Who waits no longer must cancel."""
        self._number += 1
        forward = Forward(self._number, operation, order)
        if len(self._waiting) >= MAX_WAITING or not self._send(position, forward):
            done(None)
            return None
        consumes = type(operation) is Consume
        self._waiting[position, self._number] = done, consumes
        return partial(self._cancel, position, self._number, consumes)

    def _cancel(self, position: int, number: int, consumes: bool) -> None:
        self._waiting.pop((position, number), None)
        if consumes:
            self._send(position, ForwardEnded(number))

    def answered(self, position: int, number: int, answer: Answer | None) -> None:
        """A `Forwarded` came in. One that nobody waits for is dropped."""
        waiting = self._waiting.pop((position, number), None)
        if waiting is not None:
            waiting[0](answer)

    def peer_lost(self, position: int) -> None:
        """The link to a peer broke: what it was asked is in doubt. But a consume has delivered
        nothing, and may ask again."""
        lost = [self._waiting.pop(key) for key in list(self._waiting) if key[0] == position]
        for done, consumes in lost:
            done(None if consumes else NO_ANSWER)


class Serving:
    """The asked side. `begin`: `Node.begin`."""

    def __init__(
        self, send: Send, begin: Callable[[int, Operation, OnReply], Cancel | None]
    ) -> None:
        self._send = send
        self._begin = begin
        self._loop = asyncio.get_running_loop()
        self._refused: set[tuple[int, int]] = set()
        """(asker, partition) of which something that wants its order was refused."""
        self._polling: set[tuple[int, int]] = set()
        """(asker, number) of consumes without an answer."""
        self._cancels: dict[tuple[int, int], Cancel | None] = {}
        """Of those, and of the answered ones in `_until`."""
        self._until: deque[tuple[float, tuple[int, int]]] = deque()

    def serve(self, position: int, forward: Forward) -> None:
        """Do what a peer asks, and answer it."""
        op, partition = forward.operation, target_of(forward.operation)
        if type(op) is Consume:
            key = position, forward.number
            self._polling.add(key)
            self._cancels[key] = self._begin(partition, op, partial(self._deliver, key))
            return
        target = position, partition
        done = partial(self._answer, target, forward.number, forward.order)
        if forward.order == ANEW:
            self._refused.discard(target)
        if forward.order and target in self._refused:
            done(None)
        else:
            self._begin(partition, op, done)

    def _answer(
        self, target: tuple[int, int], number: int, order: int, answer: Answer | None
    ) -> None:
        if answer is None and order:
            self._refused.add(target)
        self._send(target[0], Forwarded(number, answer))

    def _deliver(self, key: tuple[int, int], answer: Answer | None) -> None:
        self._polling.discard(key)
        self._until.append((self._loop.time() + UNDO_WITHIN_S, key))
        if not self._send(key[0], Forwarded(key[1], answer)):
            self._loop.call_soon(self.ended, *key)  # when `serve` has the means

    def ended(self, position: int, number: int) -> None:
        """The asker's client is gone: stop, and take back what was leased for it."""
        self._polling.discard((position, number))
        cancel = self._cancels.pop((position, number), None)
        if cancel is not None:
            cancel()

    def peer_lost(self, position: int) -> None:
        """Nobody there waits any more."""
        for key in [key for key in self._polling if key[0] == position]:
            self.ended(*key)

    def tick(self, loop_s: float) -> None:
        """Forget leases that can no longer be given back."""
        while self._until and self._until[0][0] <= loop_s:
            key = self._until.popleft()[1]
            if key not in self._polling:  # an asker that has restarted counts anew
                self._cancels.pop(key, None)
