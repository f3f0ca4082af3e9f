"""Check the request paths in the docstring of `message_queue.api` against a simulated cluster."""

import re
import sys
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

import message_queue.api
from queue_support.sim.client_world import World, simulate

pytestmark = pytest.mark.sim
PACKAGE = Path(message_queue.__file__).parent
type Calls = list[tuple[str, str]]
"""The (file, function) of each call, in order."""


@pytest.fixture(scope="module")
def calls(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[Calls]]:
    """Trace the calls on all three nodes while each request is sent through random nodes."""
    traces: dict[str, list[Calls]] = {}
    package_files = {
        str(path): path.relative_to(PACKAGE).as_posix() for path in PACKAGE.rglob("*.py")
    }

    async def scenario(world: World) -> None:
        async def traced(title: str, method: str, path: str, body: object = None) -> Any:
            def record_call(frame: FrameType, event: str, _: object) -> None:
                if event == "call" and (file := package_files.get(frame.f_code.co_filename)):
                    # A private method counts as its class, so that it can be renamed.
                    traces[title][-1].append((file, frame.f_code.co_qualname.partition("._")[0]))

            traces.setdefault(title, []).append([])
            previous_profiler = sys.getprofile()
            sys.setprofile(record_call)
            try:
                return await world.request(method, path, body)
            finally:
                sys.setprofile(previous_profiler)

        await world.request("PUT", "/queues/q", {})
        await world.sleep(4)  # Wait for leadership to settle.
        for _ in range(12):
            await traced("A produce", "POST", "/produce", {"queue": "q", "body": 1})
            message = await traced("A consume", "GET", "/consume?queue=q")
            await traced("An ack", "POST", "/ack", {"message_id": message["id"]})

    simulate(1, tmp_path_factory.mktemp("paths"), scenario, initial_nodes=3)
    return traces


@pytest.mark.parametrize("title", ["A produce", "A consume", "An ack"])
def test_documented_functions_are_called_in_order(
    calls: dict[str, list[Calls]], title: str
) -> None:
    section = str(message_queue.api.__doc__).partition(f"{title}:\n\n")[2].partition("\n\n")[0]
    documented = re.findall(r"^\d+\. `(\S+)` `(\S+)` ", section, re.MULTILINE)
    assert len(documented) == len(section.strip().splitlines()) > 0
    for request_calls in calls[title]:
        # `in` advances the iterator, so each step is found only after the previous one.
        remaining = iter(request_calls)
        assert [step for step in documented if step not in remaining] == []
