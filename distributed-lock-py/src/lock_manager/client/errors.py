"""The exceptions that the lock client raises."""

from __future__ import annotations

from typing import Any, Never


class LockError(Exception):
    """Base class of all errors raised by the lock client."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Support pickling, for example by process pools.

        By default, unpickling would call `__init__` with only the message.
        """
        return type(self).__new__, (type(self), *self.args), vars(self)


class LockHeld(LockError):
    """The lock is held by another client, and `wait_ms` was 0.

    Attributes:
        holders: The current holders, as listed in the HTTP response.
    """

    def __init__(self, holders: list[dict[str, Any]]) -> None:
        super().__init__("the lock is held")
        self.holders = holders


class LockTimeout(LockError):
    """The lock did not become available within `wait_ms`."""


class DeadlockDetected(LockError):
    """Waiting for the lock would have caused a deadlock.

    Attributes:
        cycle: The IDs of the clients in the cycle, starting with this client.
    """

    def __init__(self, cycle: list[str]) -> None:
        super().__init__(f"deadlock: {' -> '.join(cycle)}")
        self.cycle = cycle


class LeaseLost(LockError):
    """The client lost a lock that it had not released."""


class Refused(LockError):
    """The server rejected the request as invalid or not permitted.

    Attributes:
        status: The HTTP status code.
        body: The decoded JSON body of the response.
    """

    def __init__(self, status: int, body: dict[str, Any]) -> None:
        super().__init__(f"{status}: {body.get('error', 'refused')}")
        if "field" in body:  # Notes appear in tracebacks.
            self.add_note(f"{body['field']}: {body.get('detail', 'see docs/http.md')}")
        self.status = status
        self.body = body


class Unavailable(LockError):
    """No node gave a final response in time.

    Attributes:
        definite: Whether the request is known to have had no effect. If this is false, it may still
            take effect.
    """

    def __init__(self, message: str, *, definite: bool) -> None:
        super().__init__(message)
        self.definite = definite


def raise_for_response(status: int, body: dict[str, Any]) -> Never:
    """Raise the exception that corresponds to an error response."""
    match body.get("status"):
        case "held":
            raise LockHeld(body.get("holders", []))
        case "timeout":
            raise LockTimeout("timed out waiting for the lock")
        case "deadlock":
            raise DeadlockDetected(body.get("cycle", []))
        # A keepalive response, which has "locks", is handled by the caller instead.
        case "lost" if "locks" not in body:
            raise LeaseLost(f"lost the lease on {', '.join(body.get('lost', ()))}")
        case _:
            raise Refused(status, body)
