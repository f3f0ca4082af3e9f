"""Tests that large JSON documents are parsed in a worker process, with the same result."""

from collections.abc import Iterator

import pytest

from secure_store.api.schemas import compact
from secure_store.vendor.nodekit.http.errors import ApiError
from secure_store.vendor.nodekit.system import offload
from secure_store.vendor.nodekit.system.offload import MIN_OFFLOAD_TOKENS, Worker, run_offloaded

MANY = b"[%s-0]" % (rb'{"\u00e9": 1.50}, ' * MIN_OFFLOAD_TOKENS)


@pytest.fixture
def worker(monkeypatch: pytest.MonkeyPatch) -> Iterator[Worker]:
    made = Worker()
    monkeypatch.setattr(offload, "_worker", made)
    yield made
    made.stop()


async def test_a_long_text_needs_no_process(worker: Worker) -> None:
    text = b'"%s"' % (b"x" * 1_000_000)
    assert await run_offloaded(compact, text) == text
    assert worker.process is None


async def test_values_and_refusals_come_back_and_the_process_ends_with_the_node(worker) -> None:
    assert await run_offloaded(compact, MANY) == compact(MANY)
    with pytest.raises(ApiError) as refused:
        await run_offloaded(compact, MANY.replace(b"-0", b"1e999"), "data")
    assert (refused.value.status, refused.value.details["field"]) == (400, "data")
    worker.process.stdin.close()
    assert worker.process.wait() == 0


async def test_a_process_that_is_gone_fails_no_request_and_is_replaced(worker) -> None:
    await run_offloaded(compact, MANY)
    worker.process.kill()
    worker.process.wait()
    for _ in range(2):
        assert await run_offloaded(compact, MANY) == compact(MANY)
    assert worker.process.poll() is None
