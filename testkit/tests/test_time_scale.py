"""Tests of the delays that a time scale adds to simulated disks and connections."""

import asyncio
from pathlib import Path
from random import Random

import pytest

from testkit.sim.machines import Machine
from testkit.sim.streams import StreamLoop, run_streaming
from testkit.sim.time_scale import DISTANT, TimeScale


@pytest.mark.parametrize("uses_executor", [False, True])
@pytest.mark.parametrize(("is_shared", "expected_s"), [(False, [1, 1]), (True, [1.5, 2])])
def test_syncs_add_up_and_take_turns_on_a_shared_disk(
    tmp_path: Path, uses_executor: bool, is_shared: bool, expected_s: list[float]
) -> None:
    ends_s: list[float] = []

    def sync_twice(machine: Machine) -> None:
        machine.wait_for_time_scale()
        machine.wait_for_time_scale()

    async def run_node(machine: Machine) -> int:
        if uses_executor:
            await asyncio.to_thread(sync_twice, machine)
        else:
            sync_twice(machine)
            await asyncio.sleep(0)
        ends_s.append(asyncio.get_running_loop().time())
        return 0

    async def main(loop: StreamLoop) -> None:
        loop.time_scale = TimeScale(500, is_disk_shared=is_shared)
        for name in "ab":
            Machine(loop, name, tmp_path, run_node).start()
        await asyncio.sleep(5)

    run_streaming(main, Random(0))
    assert ends_s == pytest.approx(expected_s, abs=0.06)


def test_writes_travel_together_and_stay_in_order() -> None:
    async def send_digits(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for digit in range(10):
            writer.write(b"%d" % digit)
        writer.close()

    async def main(loop: StreamLoop) -> None:
        loop.time_scale = DISTANT
        await asyncio.start_server(send_digits, "10.0.0.1", 80)
        reader, writer = await asyncio.open_connection("10.0.0.1", 80)
        assert await reader.read() == b"0123456789"
        assert loop.time() == pytest.approx(0.45, abs=0.02)  # The handshake, and one direction.
        writer.close()

    run_streaming(main, Random(0))
