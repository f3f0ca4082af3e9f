"""A record of client operations, with their invocations and completions in real-time order.

An operation ends with one of three statuses:

* `ok`: it took effect and returned a result.
* `fail`: it definitely did not take effect.
* `unknown`: it may take effect at any later time, or never. This is the status after a timeout, a
  connection reset or a response with `"definite": false`.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Literal

import msgspec

type Status = Literal["ok", "fail", "unknown"]


class Operation(msgspec.Struct, kw_only=True):
    """One request by a client, and its outcome.

    Attributes:
        number: Position of the operation in its history.
        process: The client, which waits for each response before it sends its next request.
        kind: Type of the operation, such as "read", "cas" or "acquire".
        key: The key, lock or queue that the operation applies to.
        argument: Input of the operation.
        invoked_us: When the request was sent.
        completed_us: When the response arrived, or None if the outcome is unknown.
        status: The outcome.
        result: The value that the operation returned.
        info: Extra information, such as the HTTP status or an error message.
    """

    number: int
    process: str
    kind: str
    key: str = ""
    argument: Any = None
    invoked_us: int
    completed_us: int | None = None
    status: Status = "unknown"
    result: Any = None
    info: Any = None

    def __str__(self) -> str:
        end = "…" if self.completed_us is None else f"{self.completed_us / 1000:.3f}"
        result = "" if self.result is None else f" -> {self.result!r}"
        note = "" if self.info is None else f" ({self.info})"
        argument = "" if self.argument is None else f" {self.argument!r}"
        return (
            f"[{self.invoked_us / 1000:.3f}..{end}] {self.process}: {self.kind} {self.key}"
            f"{argument} {self.status}{result}{note}"
        )


class History:
    """A list of operations that tests append to and checkers verify.

    `clock` returns the time in microseconds. It defaults to the monotonic clock.
    """

    def __init__(
        self,
        operations: Iterable[Operation] = (),
        *,
        clock: Callable[[], int] = lambda: time.monotonic_ns() // 1000,
    ) -> None:
        self.operations = list(operations)
        self._clock = clock
        self._last_us = 0

    def invoke(self, process: str, kind: str, key: str = "", argument: Any = None) -> Operation:
        """Record that a request is being sent, and return the new operation.

        Its status is unknown until it is passed to `ok()` or `fail()`.
        """
        operation = Operation(
            number=len(self.operations),
            process=process,
            kind=kind,
            key=key,
            argument=argument,
            invoked_us=self._next_timestamp(),
        )
        self.operations.append(operation)
        return operation

    def ok(self, operation: Operation, result: Any = None, info: Any = None) -> None:
        """Record that the operation took effect and returned `result`."""
        self._complete(operation, "ok", result, info)

    def fail(self, operation: Operation, result: Any = None, info: Any = None) -> None:
        """Record that the operation had no effect, because it was rejected or never sent."""
        self._complete(operation, "fail", result, info)

    def unknown(self, operation: Operation, info: Any = None) -> None:
        """Record that the outcome is unknown. The operation stays open until the history ends."""
        operation.status, operation.info = "unknown", info

    def _complete(self, operation: Operation, status: Status, result: Any, info: Any) -> None:
        operation.status, operation.result, operation.info = status, result, info
        operation.completed_us = self._next_timestamp()

    def _next_timestamp(self) -> int:
        """Return a strictly increasing time, which preserves order even with a coarse clock."""
        self._last_us = max(self._clock(), self._last_us + 1)
        return self._last_us

    def __iter__(self) -> Iterator[Operation]:
        return iter(self.operations)

    def __len__(self) -> int:
        return len(self.operations)

    def by_key(self) -> dict[str, list[Operation]]:
        """Group the operations by key, in order of invocation."""
        operations_by_key: dict[str, list[Operation]] = {}
        for operation in self.operations:
            operations_by_key.setdefault(operation.key, []).append(operation)
        return operations_by_key

    def save(self, path: Path | str) -> None:
        """Write the history to a file in JSON Lines format."""
        lines = [msgspec.json.encode(operation) for operation in self.operations]
        Path(path).write_bytes(b"\n".join([*lines, b""]))

    @classmethod
    def load(cls, path: Path | str) -> History:
        """Read a history that `save()` wrote, for example to check a failing one again."""
        decoder = msgspec.json.Decoder(Operation)
        return cls(decoder.decode(line) for line in Path(path).read_bytes().splitlines())
