"""POST /ack without a task: its ids may belong to several partitions, whose leaders are all asked
at once. What `Service.ack` does, for who is called back."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from message_queue.api.service import Service
from message_queue.core.acks import shares, statuses_of
from message_queue.core.operations import Answer

_NONE_YET = Answer(0)


class Settling:
    """An ack on its way."""

    __slots__ = ("_answers", "_count", "_done", "_open", "_shares")

    def __init__(self, ids: Sequence[str], receipt: str | None, done: Callable[[], None]) -> None:
        """`done` is called once, maybe at once."""
        self._count = len(ids)
        self._shares = shares(ids, receipt)
        self._answers = [_NONE_YET] * len(self._shares)
        self._open = len(self._shares)
        self._done = done

    def begin(self, service: Service) -> None:
        """Ask the leaders. Raises what the service raises."""
        if not self._shares:
            self._done()
        for place, share in enumerate(self._shares):
            service.begin(share.settle, partial(self._answered, place))

    def _answered(self, place: int, answer: Answer) -> None:
        self._answers[place] = answer
        self._open -= 1
        if not self._open:
            self._done()

    def statuses(self) -> list[int] | Answer:
        """When it is done: a status for each id, or the answer that explains why there is none."""
        return statuses_of(self._count, zip(self._shares, self._answers, strict=True))
