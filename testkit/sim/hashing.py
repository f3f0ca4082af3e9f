"""Hashes that do not depend on memory addresses, so that sets have a reproducible order.

By default, an object's hash is derived from its address. A set of tasks, connections or timeouts is
therefore iterated in a different order in every run, both in the services and in asyncio and
aiohttp. One swapped pair of callbacks changes all later random delays.
"""

import asyncio
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any


class NumberedTask[T](asyncio.Task[T]):
    """A task whose hash is a serial number. The hash of `asyncio.Task` cannot be replaced."""

    def __init__(self, number: int, *arguments: Any, **options: Any) -> None:
        self._number = number  # The base class already adds the task to a set.
        super().__init__(*arguments, **options)

    def __hash__(self) -> int:
        return self._number


@contextmanager
def numbered_hashes(classes: Iterable[type]) -> Iterator[None]:
    """Number the instances of `classes` in the order in which they are first hashed.

    Classes that define their own hash are skipped. An instance that was added to a set or a
    dictionary outside the block is not found there inside the block, and the reverse.
    """
    # The table keeps each instance alive, because its ID would otherwise be reused.
    numbers: dict[int, tuple[int, object]] = {}

    def get_number(instance: object) -> int:
        return numbers.setdefault(id(instance), (len(numbers), instance))[0]

    candidates: set[Any] = set(classes)
    changed = [each for each in candidates if each.__hash__ is object.__hash__]
    for each in changed:
        each.__hash__ = get_number
    try:
        yield
    finally:
        for each in changed:
            del each.__hash__


def list_classes(package: str) -> list[type]:
    """Return the classes that the imported modules of a package define."""
    return [
        value
        for name, module in list(sys.modules.items())
        if name.startswith(f"{package}.")
        for value in vars(module).values()
        # `isinstance` would evaluate a lazy object, such as Django's settings.
        if issubclass(type(value), type) and value.__module__ == name
    ]
