"""Tests of the removal of uploads that were never committed."""

from collections.abc import Iterator

import pytest

from secure_store.core.keyspace import kv, plan
from secure_store.core.keyspace.large_values import UPLOADING, chunks_prefix, upload_key
from secure_store.core.keyspace.plan import SetOp
from secure_store.storage.unused_chunks import UPLOAD_TIMEOUT_MS, plan_removal


class InMemoryView:
    """The part of `StoreView` that planning and the removal of uploads use."""

    def __init__(self) -> None:
        self.states: dict[str, kv.KeyState] = {}
        self.state = self.head_state = self.states.get

    def scan(self, prefix: str, after: str) -> Iterator[tuple[str, kv.KeyState]]:
        return (item for item in self.states.items() if item[0].startswith(prefix))

    def write(self, *ops: plan.Op) -> None:
        for change in plan.plan(plan.Write(ops, lambda _: b""), self, now_ms=1).changes:
            state = kv.apply(self.states.pop(change.key, None), change)
            if state is not None:
                self.states[change.key] = state


COMMIT = SetOp(upload_key("id"), b'"key"', expected=UPLOADING)


@pytest.fixture
def view() -> InMemoryView:
    view = InMemoryView()
    view.write(SetOp(upload_key("id"), b'"key"'), SetOp(chunks_prefix("id") + "0", b'""'))
    return view


def test_abandoned_upload_is_closed_and_then_removed(view: InMemoryView) -> None:
    assert plan_removal(view, "id", UPLOAD_TIMEOUT_MS) == []
    view.write(*plan_removal(view, "id", UPLOAD_TIMEOUT_MS + 1))
    with pytest.raises(plan.OperationFailedError):
        view.write(COMMIT)
    view.write(*plan_removal(view, "id", UPLOAD_TIMEOUT_MS + 1))
    assert view.states == {}


def test_late_commit_prevents_the_removal(view: InMemoryView) -> None:
    removal = plan_removal(view, "id", UPLOAD_TIMEOUT_MS + 1)
    view.write(COMMIT)
    with pytest.raises(plan.OperationFailedError):
        view.write(*removal)
