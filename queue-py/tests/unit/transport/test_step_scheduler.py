"""Tests of when `StepScheduler` runs its callbacks.

A step is the processing of one input, such as an incoming frame. `at_end` defers a callback until
the current step ends.
"""

import asyncio

import pytest

from message_queue.transport.step_scheduler import StepScheduler


async def test_callback_runs_when_outermost_step_ends() -> None:
    scheduler, calls = StepScheduler(), []

    def step(name: str) -> None:
        scheduler.at_end(lambda: calls.append(f"after {name}"))
        scheduler.step(calls.append, f"within {name}")
        calls.append(name)

    scheduler.step(step, "one")
    assert calls == ["within one", "one", "after one"]


async def test_callback_outside_step_runs_in_next_iteration() -> None:
    scheduler, calls = StepScheduler(), []
    scheduler.at_end(lambda: calls.append(1))
    scheduler.at_end(lambda: calls.append(2))
    assert calls == []
    await asyncio.sleep(0)
    assert calls == [1, 2]


async def test_step_runs_earlier_callbacks_in_order_and_once() -> None:
    scheduler, calls = StepScheduler(), []
    scheduler.at_end(lambda: calls.append(1))
    scheduler.step(scheduler.at_end, lambda: calls.append(2))
    assert calls == [1, 2]
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert calls == [1, 2]
    scheduler.at_end(lambda: calls.append(3))
    await asyncio.sleep(0)
    assert calls == [1, 2, 3]


async def test_callback_added_by_callback_also_runs() -> None:
    scheduler, calls = StepScheduler(), []
    scheduler.step(scheduler.at_end, lambda: scheduler.at_end(lambda: calls.append("more")))
    await asyncio.sleep(0)
    assert calls == ["more"]


async def test_callbacks_run_when_step_raises() -> None:
    scheduler, calls = StepScheduler(), []

    def failing_step() -> None:
        scheduler.at_end(lambda: calls.append("first"))
        raise ValueError("a step of the core")

    with pytest.raises(ValueError, match="a step"):
        scheduler.step(failing_step)
    assert calls == ["first"]
    scheduler.at_end(lambda: calls.append("later"))
    await asyncio.sleep(0)
    assert calls == ["first", "later"]
