"""The failure and shutdown of background tasks."""

import asyncio

from nodekit.system.tasks import BackgroundTasks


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
