"""A checker for a grow-only set that is read once, at the end of a run.

The history consists of `add` operations whose argument is the element.
"""

from collections.abc import Iterable
from typing import Any

from testkit.checkers.models import freeze
from testkit.checkers.verdict import Verdict
from testkit.history import History, Operation


def check(history: History | Iterable[Operation], final: Iterable[Any]) -> Verdict:
    """Check that `final` contains every acknowledged element and none that was never added.

    The verdict's `recovered` count is the number of elements that are present although the outcome
    of their `add` was unknown.
    """
    present = {freeze(element) for element in final}
    add_by_element = {}
    for operation in history:
        if operation.kind != "add":
            continue
        element = freeze(operation.argument)
        if operation.status == "ok" and element not in present:
            return Verdict(False, f"{operation.argument!r} was added but is missing", (operation,))
        if operation.status != "fail":
            add_by_element[element] = operation
    unexpected = [element for element in present if element not in add_by_element]
    if unexpected:
        return Verdict(
            False, f"{len(unexpected)} elements were never added, such as {unexpected[0]!r}"
        )
    recovered = sum(add_by_element[element].status == "unknown" for element in present)
    return Verdict(True, "", (), {"present": len(present), "recovered": recovered})
