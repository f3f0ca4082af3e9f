"""List the controls of a cluster's nodes, links and messages."""

import itertools
from collections.abc import Iterator
from typing import Literal

from testkit.playground.protocol import Control, Network, Step
from testkit.visualize import Recording


def list_network_controls(
    network: Network, recording: Recording, steps: list[Step]
) -> Iterator[Control]:
    """Yield the controls for the last frame of `recording`, which the clicked `steps` led to."""
    rows = recording.frames[-1].rows
    for name, node in network.nodes.items():
        if next(iter(rows[name].values())) == "down":
            node_steps = {"Restart": ["restart", node]}
        else:
            node_steps = {**network.node_steps(node, rows[name], steps), "Crash": ["crash", node]}
        for label, step in node_steps.items():
            yield Control("node", (name,), label, step)
    for link in itertools.combinations(network.nodes, 2):
        is_cut = link[1] in str(rows[link[0]].get("cannot reach", "")).split()
        yield _create_link_control(network, "link", link, "heal" if is_cut else "cut")
    messages = [arrow.message for arrow in recording.arrows_in_flight]
    for link in dict.fromkeys((message.source, message.target) for message in messages):
        yield _create_link_control(network, "message", link, "deliver")
        yield _create_link_control(network, "message", link, "drop")
    if messages:
        yield Control("cluster", (), "Deliver all", network.deliver_all)
    for label, step in network.time_steps.items():
        yield Control("cluster", (), label, step)


def _create_link_control(
    network: Network, group: Literal["link", "message"], link: tuple[str, str], action: str
) -> Control:
    step = [network.link_verbs[action], *(network.nodes[name] for name in link)]
    return Control(group, link, action.capitalize(), step)
