"""The playground's controls for locks and deadlocks. See `testkit.playground`."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from lock_manager.core.locks import deadlock
from testkit.playground.protocol import Control, Protocol
from testkit.sim.loading import load

show = load(str(Path(__file__).with_name("show_deadlock.py")))


def list_controls(player: Any) -> Iterator[Control]:
    for client in player.clients:
        # As in the textbook's model, a client does nothing else while it waits.
        if waiter := player.find_waiter(client):
            lock = waiter.lock_requests[0].lock_name
            yield Control("node", (client,), "Cancel", ["cancel", client], lock)
            continue
        for lock in player.locks:
            held_mode = player.find_held_mode(client, lock)
            for mode in ("shared", "exclusive"):
                if mode != held_mode:
                    step = ["acquire", client, lock, mode]
                    yield Control("node", (client,), mode.capitalize(), step, lock)
            if held_mode:
                yield Control("node", (client,), "Release", ["release", client, lock], lock)


PROTOCOL = Protocol(
    title="Locks",
    tasks=(
        "Click [Exclusive disk: ann] and [Exclusive tape: bob]. Then let each client request the "
        "other's lock, with [Exclusive tape: ann] and [Exclusive disk: bob]. Which request is "
        "rejected? Can ann continue after [Release tape: bob]?",
        "Readers can share a lock. Click [Start over], [Shared disk: ann] and [Shared disk: bob]. "
        "Now both want to write, so click [Exclusive disk: ann] and [Exclusive disk: bob]. Why is "
        "one lock enough for a deadlock?",
        "Click [Start over], [Shared disk: ann], [Exclusive tape: eve], [Exclusive disk: bob] and "
        "[Shared disk: eve]. Why must eve wait, although ann only reads? Which clients are in the "
        "cycle that [Shared tape: ann] closes?",
    ),
    scenario={
        "subject": "deadlock",
        "config": {"clients": ["ann", "bob", "eve"], "locks": ["disk", "tape", "printer"]},
        "steps": [],
    },
    start=show.Player,
    list_controls=list_controls,
    preferred_files=(deadlock.__file__,),
)
