"""Check the request paths that DESIGN.md lists against a trace of three simulated nodes."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

import message_queue
from queue_support.sim.client_world import World, play

pytestmark = pytest.mark.sim
PACKAGE = Path(message_queue.__file__).parent
DESIGN = (PACKAGE.parent / "DESIGN.md").read_text(encoding="utf-8")
Calls = list[tuple[str, str]]
"""The (file, function) of each call, in order."""


@pytest.fixture(scope="module")
def calls(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[Calls]]:
    """Trace the calls on all three nodes while each request is sent through random nodes."""
    found: dict[str, list[Calls]] = {}
    own = {str(path): path.relative_to(PACKAGE).as_posix() for path in PACKAGE.rglob("*.py")}

    async def what(world: World) -> None:
        async def traced(title: str, method: str, path: str, body: object = None) -> Any:
            def note(frame: FrameType, event: str, _: object) -> None:
                if event == "call" and (file := own.get(frame.f_code.co_filename)):
                    found[title][-1].append((file, frame.f_code.co_qualname))

            found.setdefault(title, []).append([])
            before = sys.getprofile()
            sys.setprofile(note)
            try:
                return await world.ask(method, path, body)
            finally:
                sys.setprofile(before)

        await world.ask("PUT", "/queues/q", {})
        await world.sleep(4)  # Wait for leadership to settle.
        for _ in range(12):
            await traced("A produce", "POST", "/produce", {"queue": "q", "body": 1})
            message = await traced("A consume", "GET", "/consume?queue=q")
            await traced("An ack", "POST", "/ack", {"message_id": message["id"]})

    play(1, tmp_path_factory.mktemp("paths"), what, founders=3)
    return found


@pytest.mark.parametrize("title", ["A produce", "A consume", "An ack"])
def test_the_functions_of_a_list_are_called_in_its_order(
    calls: dict[str, list[Calls]], title: str
) -> None:
    section = DESIGN.partition(f"### {title}\n")[2].partition("\n#")[0]
    shown = re.findall(r"^\d+\. `(\S+)` `(\S+)` ", section, re.MULTILINE)
    assert len(shown) == len(section.strip().splitlines()) > 0
    for request in calls[title]:
        rest = iter(request)
        assert [step for step in shown if step not in rest] == []
