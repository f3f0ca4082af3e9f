"""Break a running cluster on purpose: what break.sh and break.ps1 call.

Exit code 0; 1 when it could not be done; 2 for a wrong argument.
"""

from __future__ import annotations

import json
import os
import sys
import textwrap
import tomllib
from dataclasses import dataclass, replace
from pathlib import Path

import clusters
import conditions
import pausing
import processes
import proxies
from catalogue import ROOT, SERVICES, Failed, Service
from clusters import Running
from conditions import Conditions
from processes import say
from shells import Shell, calling

ARGUMENTS = "lock|queue|cache|secure partition|pause|kill|slow|heal [NODE] [MS]"
FAULTS = {
    "partition": "{node} is cut off from the other nodes; clients still reach it",
    "pause": "{node} is frozen, as in a long garbage collection; its connections stay open",
    "kill": "{node} is killed without warning; its disk stays",
    "slow": "each message between {node} and another node takes {ms} ms longer",
    "heal": "every fault of {node} is undone",
}
SLOW_MS = 100  # below every time-out: the node is slow, and not yet taken for dead
MAX_SLOW_MS = 60_000
WATCH = Path(__file__).with_name("watch.toml")


@dataclass(frozen=True)
class Order:
    """What was typed. node: a name, `leader`, or empty for all."""

    service: Service
    fault: str
    node: str
    ms: int


def parse(words: list[str]) -> Order:
    """In any letter case; ValueError says what is wrong."""
    if len(words) < 2:
        raise ValueError("a service and a fault are needed")
    name, fault, node, ms = (word.lower() for word in [*words, "", ""][:4])
    service = next((each for each in SERVICES if each.name == name), None)
    if service is None:
        raise ValueError(f"unknown service {words[0]!r}")
    if fault not in FAULTS:
        raise ValueError(f"unknown fault {words[1]!r}")
    if len(words) > (4 if fault == "slow" else 3):
        raise ValueError(f"too many arguments for {fault}")
    names = {each.lower(): each for each in service.names}
    if name == "lock" and fault != "heal":
        names["leader"] = "leader"
    if node not in names and (node or fault != "heal"):
        raise ValueError(f"{name} {fault} takes one of these nodes: {', '.join(names.values())}")
    if ms and not (ms.isdecimal() and 1 <= int(ms) <= MAX_SLOW_MS):
        raise ValueError(f"MS is 1 to {MAX_SLOW_MS} milliseconds, not {words[3]!r}")
    return Order(service, fault, names.get(node, ""), int(ms or SLOW_MS))


def raft_leader(service: Service, now: Conditions) -> Running | None:
    """The lock manager's node that says it leads; of two, that of the later term."""
    claims: dict[int, Running] = {}
    for node in clusters.running(service):
        if node.name in now.paused:
            continue
        try:
            with clusters.opener().open(f"{node.url}/status", timeout=5) as answer:
                status = json.load(answer)
        except (OSError, ValueError) as error:
            say(f"{node.name} does not say whether it leads: {error}")
            continue
        if status.get("state") == "LEADER":
            claims[status["term"]] = node
    return claims[max(claims)] if claims else None


def _add_proxies(service: Service, now: Conditions, shell: Shell) -> None:
    """Ordinary nodes talk to each other directly, so they have to start anew."""
    proxies.require_kit()
    if broken := _broken(service, now):
        raise Failed(
            f"this needs a restart behind proxies, and {', '.join(broken)}."
            f" First: {shell.script('break', service.name, 'heal')}"
        )
    say(f"Restarting the {service.name} nodes with proxies between them; their data stays.")
    before = raft_leader(service, now) if service.name == "lock" else None
    clusters.end([service])
    now.proxied = True
    clusters.launch({service: now}, shell)
    after = raft_leader(service, now) if before else None
    if before and after and before.name != after.name:  # the node was chosen for its role
        body = json.dumps({"target": before.name}).encode()
        try:
            clusters.opener().open(f"{after.url}/admin/transfer", body, timeout=10).close()
        except OSError as error:
            say(f"{before.name} led before the restart, and does not now: {error}")


def _broken(service: Service, now: Conditions) -> list[str]:
    up = {node.name for node in clusters.running(service)}
    return [*now.faults, *(f"{name} is down" for name in service.names if name not in up)]


def _inflict(order: Order, node: Running, now: Conditions) -> None:
    match order.fault:
        case "partition":
            now.partitioned = sorted({*now.partitioned, node.name})
        case "slow":
            now.slow_ms[node.name] = order.ms
        case "pause":
            if node.name not in now.paused:
                try:
                    pausing.pause(node.pid)
                except OSError as error:
                    raise Failed(f"{node.name} cannot be paused: {error}") from error
                now.paused.append(node.name)
        case _:
            processes.kill(node.pid)
            if processes.wait_gone({node.pid: node.started}, clusters.STOP_GRACE_S):
                raise Failed(f"{node.name} (pid {node.pid}) cannot be killed")
            now.paused = [name for name in now.paused if name != node.name]
    proxies.apply(order.service, now)


def _heal(order: Order, now: Conditions, shell: Shell) -> None:
    service = order.service
    names = [order.node] if order.node else service.names
    for node in clusters.running(service):
        if node.name in names:
            pausing.resume(node.pid)
    now.partitioned = [name for name in now.partitioned if name not in names]
    now.paused = [name for name in now.paused if name not in names]
    now.slow_ms = {name: ms for name, ms in now.slow_ms.items() if name not in names}
    clusters.launch({service: now}, shell, only=order.node)


def carry_out(order: Order, shell: Shell) -> None:
    """Do it, and say what to watch for and where."""
    service = order.service
    nodes = clusters.running(service)
    now = conditions.read(service) or (Conditions(nodes[0].base) if nodes else None)
    if now is None or not (nodes or order.fault == "heal"):
        start = shell.script("start", service.name, shell.switch("classroom"))
        raise Failed(f"{service.name} is not running. Start it first: {start}")
    if order.fault == "heal":
        _heal(order, now, shell)
        _tell(order, "", now, shell)
        return
    if now.proxied and proxies.report(service) is None:
        heal = shell.script("break", service.name, "heal")
        raise Failed(f"the proxies between the nodes are gone. First: {heal}")
    if order.fault in ("partition", "slow") and not now.proxied:
        _add_proxies(service, now, shell)
    role = ""
    if service.name == "lock":
        leader = raft_leader(service, now)
        if order.node == "leader":
            if leader is None:
                raise Failed("no node leads just now: wait for the election, or name a node")
            order = replace(order, node=leader.name)
        role = "leader" if leader and leader.name == order.node else "follower"
    node = next((each for each in clusters.running(service) if each.name == order.node), None)
    if node is None:
        heal = shell.script("break", service.name, "heal", order.node)
        raise Failed(f"{order.node} is down. This starts it again: {heal}")
    _inflict(order, node, now)
    _tell(order, role, now, shell)


def _tell(order: Order, role: str, now: Conditions, shell: Shell) -> None:
    service, name = order.service, order.node or "the cluster"
    say(f"{service.name}: {FAULTS[order.fault].format(node=name, ms=order.ms)}.")
    hints = tomllib.loads(WATCH.read_text(encoding="utf-8"))[service.name]
    lines = hints.get(role, hints)[order.fault]
    nodes = [node for node in clusters.running(service) if node.name not in now.paused]
    if len([node for node in nodes if node.name not in now.partitioned]) < len(service.names) - 1:
        lines = hints["most"]
    say("\nWatch for")
    for line in lines:
        text = line.format(node=name)
        say(textwrap.fill(text, 100, initial_indent="  - ", subsequent_indent="    "))
    if nodes:
        say("\nWhere")
    for node in nodes:
        say(f"  {node.name}  {node.url}/   {shell.follow(os.path.relpath(node.log, ROOT))}")
    if broken := _broken(service, now):
        say(f"\nNow {', '.join(broken)}. Undo: {shell.script('break', service.name, 'heal')}")
        if not now.classroom:
            start = shell.script("start", service.name, shell.switch("classroom"))
            say(f"In slow motion, with every step in the log: {start}")


def main(argv: list[str]) -> int:
    shell = calling(clusters.caller(argv))
    usage = f"usage: {shell.script('break', ARGUMENTS)}"
    if {"-h", "-help", "--help"} & set(argv):
        say(usage)
        for fault, does in FAULTS.items():
            say(f"  {fault:<10} {does.format(node='NODE', ms='MS')}")
        say("The lock manager's NODE may be `leader`; heal without a NODE heals all.")
        return 0
    try:
        order = parse(argv)
    except ValueError as error:
        sys.stderr.write(f"error: {error}\n{usage}\n")
        return 2
    return clusters.exclusively(order.fault, lambda: carry_out(order, shell))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
