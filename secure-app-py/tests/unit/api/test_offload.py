"""Tests that large JSON documents are parsed in a worker process, with the same result."""

import os
import pickle
import signal
import sys
from collections.abc import Iterator
from functools import partial

import pytest

from secure_store.api.schemas import compact
from secure_store.vendor.nodekit.http.errors import ApiError
from secure_store.vendor.nodekit.system import offload
from secure_store.vendor.nodekit.system.offload import MIN_OFFLOAD_TOKENS, Worker, run_offloaded

LARGE_JSON = b"[%s-0]" % (rb'{"\u00e9": 1.50}, ' * MIN_OFFLOAD_TOKENS)


@pytest.fixture
def worker(monkeypatch: pytest.MonkeyPatch) -> Iterator[Worker]:
    new_worker = Worker()
    monkeypatch.setattr(offload, "_worker", new_worker)
    yield new_worker
    new_worker.stop()


async def test_long_string_is_not_offloaded(worker: Worker) -> None:
    text = b'"%s"' % (b"x" * 1_000_000)
    assert await run_offloaded(compact, text) == text
    assert worker.process is None


async def test_worker_returns_results_and_errors_and_exits_with_parent(worker) -> None:
    assert await run_offloaded(compact, LARGE_JSON) == compact(LARGE_JSON)
    with pytest.raises(ApiError) as rejected:
        await run_offloaded(compact, LARGE_JSON.replace(b"-0", b"1e999"), "data")
    assert (rejected.value.status, rejected.value.details["field"]) == (400, "data")
    worker.process.stdin.close()
    assert worker.process.wait() == 0


@pytest.mark.skipif(sys.platform == "win32", reason="pauses the worker with SIGSTOP")
def test_paused_worker_sends_its_whole_result(worker, monkeypatch) -> None:
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    worker.run(bytes)  # Start the process.
    process, size = worker.process, 4 << 20  # More than a pipe holds.
    with process.stdin:
        process.stdin.write(pickle.dumps(partial(bytes, size)))
    process.stdout.peek(1)  # The worker is now inside write().
    process.send_signal(signal.SIGSTOP)
    os.waitpid(process.pid, os.WUNTRACED)
    process.send_signal(signal.SIGCONT)
    assert len(pickle.load(process.stdout)) == size  # noqa: S301 - written by the worker


async def test_dead_worker_is_replaced_without_failing_requests(worker) -> None:
    await run_offloaded(compact, LARGE_JSON)
    worker.process.kill()
    worker.process.wait()
    for _ in range(2):
        assert await run_offloaded(compact, LARGE_JSON) == compact(LARGE_JSON)
    assert worker.process.poll() is None
