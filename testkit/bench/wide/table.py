"""The form of the table: the operations, and the growth that each one's job needs."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final, NamedTuple

from testkit.bench.wide.case import Case

type Step = Callable[[Case], Any]
"""A function that makes calls. Its result is awaited if it is awaitable."""

FACTOR: Final = 10
SMALL_BYTES: Final = 100  # The size of a value on every axis that does not vary it.
# The keywords of `Row` that stand for several interfaces. Any other is an interface's own name.
INTERFACE_GROUPS: Final = {
    "client": ("asyncio", "blocking"),
    "client_and_django": ("asyncio", "blocking", "django"),
}


class Axis(Enum):
    """A quantity that is multiplied by `FACTOR` while all others stay the same."""

    SIZE = "size"
    """The bytes of the call's value."""
    COUNT = "count"
    """The number of the call's items, or of the items in the queue, lock or folder that it uses."""
    ENTRIES = "entries"
    """The number of unrelated small entries on the node."""
    BULK = "bulk"
    """The bytes of each of the unrelated large values on the node."""

    @property
    def is_unrelated(self) -> bool:
        return self in (Axis.ENTRIES, Axis.BULK)


class Need(NamedTuple):
    """The growth that an operation's job needs on one axis.

    Attributes:
        is_linear: Whether the cost may be proportional to the quantity, or must stay the same.
        usual: The usual size or count. For unrelated data, the service defines it.
    """

    is_linear: bool
    usual: int = 0


def constant(usual: int = 0) -> Need:
    return Need(False, usual)


def linear(usual: int = 0) -> Need:
    return Need(True, usual)


CONSTANT: Final = constant()
LINEAR: Final = linear()
VALUE: Final = linear(75_000)  # A request can have 1 MiB, and some clients send values in base64.
UNREAD_VALUE: Final = constant(VALUE.usual)  # The call neither sends nor returns the value.
BATCH: Final = linear(100)  # A batch can have 1,000 items.


class Row:
    """One operation, with its call in each interface that has it.

    Args:
        name: The name, which is unique within the service.
        size: The need on that axis, or None if the operation has no value.
        count: The need on that axis, or None if the operation has no items.
        entries: The need on that axis.
        bulk: The need on that axis.
        setup: Runs once before all calls of a case. Its result is `Case.shared`.
        prepare: Runs before each call, and is not measured. Its result is `Case.prepared`.
        finds: Whether a false result, such as a cache miss, means that the call has failed.
        **calls: The measured step for each interface, or for each of the `INTERFACE_GROUPS`.
    """

    def __init__(
        self,
        name: str,
        *,
        size: Need | None = None,
        count: Need | None = None,
        entries: Need = CONSTANT,
        bulk: Need = CONSTANT,
        setup: Step = lambda _: None,
        prepare: Step = lambda _: None,
        finds: bool = False,
        **calls: Step,
    ) -> None:
        needs = {Axis.SIZE: size, Axis.COUNT: count, Axis.ENTRIES: entries, Axis.BULK: bulk}
        self.name = name
        self.needs = {axis: need for axis, need in needs.items() if need}
        self.setup = setup
        self.prepare = prepare
        self.finds = finds
        self.calls = {
            interface: call
            for keyword, call in calls.items()
            for interface in INTERFACE_GROUPS.get(keyword, (keyword,))
        }

    def list_interfaces(self, axis: Axis) -> list[str]:
        """Return the interfaces that a full run measures on an axis.

        Unrelated large values affect only the storage, which is the same for all interfaces.
        """
        return list(self.calls)[: 1 if axis is Axis.BULK else None]


@dataclass(frozen=True, slots=True)
class Service:
    """One service's part of the table.

    Attributes:
        name: The name in filters and in the output.
        layout: The service's key in `LAYOUTS`.
        rows: The operations.
        add_entries: Stores `Case.count` unrelated small entries, and other kinds in proportion.
        add_bulk: Stores `Case.count` unrelated values of `Case.size` bytes.
        clean: Removes what the calls of a case have stored, so that later rows do not pay for it.
        entries: The usual count for `add_entries`.
        bulk_values: The count for `add_bulk`.
        bulk_bytes: The usual size for `add_bulk`.
    """

    name: str
    layout: str
    rows: Sequence[Row]
    add_entries: Callable[[Case], Awaitable[object]]
    add_bulk: Callable[[Case], Awaitable[object]]
    clean: Step = lambda _: None
    entries: int = 1000
    bulk_values: int = 50
    bulk_bytes: int = VALUE.usual
