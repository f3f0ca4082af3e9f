"""The description of one step of a rehearsal."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from testkit.rehearsal.production import Production


@dataclass(frozen=True, slots=True)
class Step:
    """A procedure, a fault or a drill. It begins with a healthy installation.

    Attributes:
        service: The service that it affects, or "all".
        action: What it does, such as "move-node".
        run: Carries it out, and makes its choices with the given generator.
        may_stop_celery: Whether requests to the queue can fail. A Celery worker may then log a
            traceback, and exit.
    """

    service: str
    action: str
    run: Callable[[Production, Random], Awaitable[None]]
    may_stop_celery: bool = False

    def __str__(self) -> str:
        return f"{self.service}/{self.action}"


def steps(
    service: str,
    *functions: Callable[[Production, Random], Awaitable[None]],
    may_stop_celery: bool = False,
) -> list[Step]:
    """Return a step for each function, with the function's name."""
    return [
        Step(service, item.__name__.replace("_", "-"), item, may_stop_celery) for item in functions
    ]


def steps_for_each(
    services: tuple[str, ...],
    *functions: Callable[[str, Production, Random], Awaitable[None]],
    may_stop_celery: bool = False,
) -> list[Step]:
    """Return a step for each service and each function, which receives the service's name."""
    return [
        Step(
            name,
            item.__name__.replace("_", "-"),
            partial(item, name),
            may_stop_celery and name == "queue",
        )
        for name in services
        for item in functions
    ]
