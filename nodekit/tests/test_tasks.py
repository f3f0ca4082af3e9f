"""The failure and shutdown of background tasks."""

import asyncio
from random import Random

import pytest

from nodekit.system import tasks as tasks_module
from nodekit.system.tasks import BackgroundTasks, halting, start_restarting
from testkit.sim.virtual_loop import run_virtually


async def test_failure_is_reported_but_cancellation_is_not():
    error = OSError("disk failed")

    async def fail():
        raise error

    failures: list[BaseException] = []
    tasks = BackgroundTasks(failures.append)
    sleeper = tasks.spawn(asyncio.sleep(3600))
    await asyncio.wait([tasks.spawn(fail())])
    assert tasks.running == {sleeper}
    await tasks.stop()
    assert sleeper.cancelled()
    assert failures == [error]


async def test_new_task_runs_after_cancel_all_but_not_after_stop():
    tasks = BackgroundTasks(lambda _: None)
    tasks.cancel_all()
    await tasks.spawn(asyncio.sleep(0))
    await tasks.stop()
    late_task = tasks.spawn(asyncio.sleep(0))
    await asyncio.wait([late_task])
    assert late_task.cancelled()


def run_failing_task(fail, **options):
    """Return the times at which a task starts that fails eight times in the given way."""

    async def main(loop):
        starts_s = []

        async def work():
            starts_s.append(loop.time())
            if len(starts_s) <= 8:
                await fail()

        await start_restarting("work", work, **options)
        return starts_s

    return run_virtually(main, Random(0))


async def raise_error():
    raise RuntimeError("a bug")


async def await_canceled_future():
    future = asyncio.get_running_loop().create_future()
    future.cancel("a bug")
    await future


async def fail_in_task_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(raise_error())


@pytest.mark.parametrize("fail", [raise_error, await_canceled_future, fail_in_task_group])
def test_failed_task_is_logged_and_restarted_with_backoff(fail, caplog):
    assert run_failing_task(fail) == [0, 1, 3, 7, 15, 31, 63, 123, 183]
    assert len(caplog.records) == 8
    assert "a bug" in caplog.text


def test_task_is_restarted_if_its_error_handling_fails(caplog):
    assert len(run_failing_task(raise_error, report_error=lambda _: 1 / 0)) == 9
    assert "a bug" in caplog.text
    assert "ZeroDivisionError" in caplog.text


async def test_canceled_task_is_not_restarted_if_its_cleanup_fails():
    async def work():
        try:
            await asyncio.sleep(3600)
        finally:
            await raise_error()

    task = start_restarting("work", work)
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(RuntimeError, match="a bug"):
        await task


async def test_node_halts_even_if_the_failure_cannot_be_logged(monkeypatch):
    reasons, loop = [], asyncio.get_running_loop()
    loop.set_exception_handler(lambda _, context: reasons.append(context["exception"]))
    monkeypatch.setattr(tasks_module.log, "filters", [lambda _: 1 / 0])
    await asyncio.wait([halting("the writer", reasons.append).spawn(raise_error())])
    assert reasons[0] == "the writer failed: RuntimeError('a bug')"
    assert isinstance(reasons[1], ZeroDivisionError)
