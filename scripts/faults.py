"""Inject a fault into a running cluster, or undo it. break.sh and break.ps1 call this module.

The exit code is 0 on success, 1 on failure and 2 for invalid arguments.
"""

import json
import os
import sys
import textwrap
import tomllib
from dataclasses import dataclass, replace
from pathlib import Path

import clusters
import proxies
from clusters import RunningNode, running_nodes
from conditions import Conditions, read_conditions
from nodekit_modules import process_control
from processes import echo
from services import ROOT, SERVICES, ScriptError, Service
from shells import Shell, pop_calling_shell

USAGE_ARGUMENTS = "lock|queue|cache|secure partition|pause|kill|slow|heal [NODE] [MS]"
FAULT_DESCRIPTIONS = {
    "partition": "{node} is cut off from the other nodes, but clients can still reach it",
    "pause": "{node} is suspended, as in a long garbage collection, but its connections stay open",
    "kill": "{node} is killed without warning, and its data is kept",
    "slow": "each message between {node} and another node is delayed by {ms} ms",
    "heal": "all faults of {node} are undone",
}
# Shorter than every timeout, so that the node is slow but is not considered dead.
DEFAULT_DELAY_MS = 100
MAX_DELAY_MS = 60_000
HINTS_FILE = Path(__file__).with_name("fault_hints.toml")


@dataclass(frozen=True)
class FaultRequest:
    """The parsed command line. `node` is a node name, "leader", or empty for all nodes."""

    service: Service
    fault: str
    node: str
    delay_ms: int


def parse_arguments(arguments: list[str]) -> FaultRequest:
    """Parse the command line, ignoring case. Raise ValueError if it is invalid."""
    if len(arguments) < 2:
        raise ValueError("a service and a fault are required")
    padded = [*arguments, "", ""][:4]  # NODE and MS are optional.
    name, fault, node, delay = (argument.lower() for argument in padded)
    service = next((service for service in SERVICES if service.name == name), None)
    if service is None:
        raise ValueError(f"unknown service {arguments[0]!r}")
    if fault not in FAULT_DESCRIPTIONS:
        raise ValueError(f"unknown fault {arguments[1]!r}")
    if len(arguments) > (4 if fault == "slow" else 3):
        raise ValueError(f"too many arguments for {fault}")
    choices = {node_name.lower(): node_name for node_name in service.node_names}
    if name == "lock" and fault != "heal":
        choices["leader"] = "leader"
    heals_all_nodes = fault == "heal" and not node
    if node not in choices and not heals_all_nodes:
        raise ValueError(f"{name} {fault} takes one of these nodes: {', '.join(choices.values())}")
    if delay and not (delay.isdecimal() and 1 <= int(delay) <= MAX_DELAY_MS):
        raise ValueError(f"MS must be from 1 to {MAX_DELAY_MS}, not {arguments[3]!r}")
    return FaultRequest(service, fault, choices.get(node, ""), int(delay or DEFAULT_DELAY_MS))


def find_raft_leader(service: Service, conditions: Conditions) -> RunningNode | None:
    """Return the lock manager node that reports being the leader in the highest term."""
    leaders_by_term: dict[int, RunningNode] = {}
    for node in running_nodes(service):
        if node.name in conditions.paused:
            continue
        try:
            with clusters.local_opener().open(f"{node.url}/status", timeout=5) as response:
                status = json.load(response)
        except (OSError, ValueError) as error:
            echo(f"Cannot get the status of {node.name}: {error}")
            continue
        if status.get("state") == "LEADER":
            leaders_by_term[status["term"]] = node
    return leaders_by_term[max(leaders_by_term)] if leaders_by_term else None


def _restart_behind_proxies(service: Service, conditions: Conditions, shell: Shell) -> None:
    """Restart a cluster whose nodes connect directly, so that their traffic can be disrupted."""
    proxies.require_testkit()
    if faults := _active_faults(service, conditions):
        raise ScriptError(
            "this fault requires a restart behind proxies, which is not possible while "
            f"{', '.join(faults)}. First run: {shell.script('break', service.name, 'heal')}"
        )
    echo(f"Restarting the {service.name} nodes with proxies between them. Their data is kept.")
    old_leader = find_raft_leader(service, conditions) if service.name == "lock" else None
    clusters.shut_down([service])
    conditions.proxied = True
    clusters.launch({service: conditions}, shell)
    # The user may have chosen the node because of its role, so restore the previous leader.
    new_leader = find_raft_leader(service, conditions) if old_leader else None
    if old_leader and new_leader and old_leader.name != new_leader.name:
        url = f"{new_leader.url}/admin/transfer"
        body = json.dumps({"target": old_leader.name}).encode()
        try:
            clusters.local_opener().open(url, body, timeout=10).close()
        except OSError as error:
            echo(f"Cannot transfer leadership back to {old_leader.name}: {error}")


def _active_faults(service: Service, conditions: Conditions) -> list[str]:
    """Describe the injected faults and the nodes that are down."""
    running = {node.name for node in running_nodes(service)}
    down = [f"{name} is down" for name in service.node_names if name not in running]
    return conditions.fault_descriptions + down


def _inject(request: FaultRequest, node: RunningNode, conditions: Conditions) -> None:
    match request.fault:
        case "partition":
            conditions.partitioned = sorted({*conditions.partitioned, node.name})
        case "slow":
            conditions.slow_ms[node.name] = request.delay_ms
        case "pause":
            if node.name not in conditions.paused:
                try:
                    process_control.pause(node.pid)
                except OSError as error:
                    raise ScriptError(f"cannot pause {node.name}: {error}") from error
                conditions.paused.append(node.name)
        case _:  # kill
            process_control.kill(node.pid)
            if process_control.wait_for_exit({node.pid: node.started}, clusters.STOP_TIMEOUT_S):
                raise ScriptError(f"cannot kill {node.name} (pid {node.pid})")
            conditions.paused = [name for name in conditions.paused if name != node.name]
    proxies.apply(request.service, conditions)


def _heal(request: FaultRequest, conditions: Conditions, shell: Shell) -> None:
    service = request.service
    healed = [request.node] if request.node else service.node_names
    for node in running_nodes(service):
        if node.name in healed:
            process_control.resume(node.pid)
    conditions.partitioned = [name for name in conditions.partitioned if name not in healed]
    conditions.paused = [name for name in conditions.paused if name not in healed]
    conditions.slow_ms = {name: ms for name, ms in conditions.slow_ms.items() if name not in healed}
    clusters.launch({service: conditions}, shell, only_node=request.node)


def execute(request: FaultRequest, shell: Shell) -> None:
    """Inject or undo the fault, and print what the user should watch for."""
    service = request.service
    nodes = running_nodes(service)
    conditions = read_conditions(service) or (Conditions(nodes[0].base) if nodes else None)
    if conditions is None or not (nodes or request.fault == "heal"):
        start_command = shell.script("start", service.name, shell.switch("classroom"))
        raise ScriptError(f"{service.name} is not running. Start it first: {start_command}")
    if request.fault == "heal":
        _heal(request, conditions, shell)
        _print_hints(request, "", conditions, shell)
        return
    if conditions.proxied and proxies.read_status(service) is None:
        heal_command = shell.script("break", service.name, "heal")
        raise ScriptError(f"the proxies between the nodes have exited. First run: {heal_command}")
    if request.fault in ("partition", "slow") and not conditions.proxied:
        _restart_behind_proxies(service, conditions, shell)
    role = ""
    if service.name == "lock":
        leader = find_raft_leader(service, conditions)
        if request.node == "leader":
            if leader is None:
                raise ScriptError("there is no leader. Wait for the election, or name a node.")
            request = replace(request, node=leader.name)
        role = "leader" if leader and leader.name == request.node else "follower"
    target = next((node for node in running_nodes(service) if node.name == request.node), None)
    if target is None:
        heal_command = shell.script("break", service.name, "heal", request.node)
        raise ScriptError(f"{request.node} is down. To restart it, run: {heal_command}")
    _inject(request, target, conditions)
    _print_hints(request, role, conditions, shell)


def _print_hints(request: FaultRequest, role: str, conditions: Conditions, shell: Shell) -> None:
    service, name = request.service, request.node or "the cluster"
    description = FAULT_DESCRIPTIONS[request.fault].format(node=name, ms=request.delay_ms)
    echo(f"{service.name}: {description}.")
    service_hints = tomllib.loads(HINTS_FILE.read_text(encoding="utf-8"))[service.name]
    # Only the lock manager has separate hints for each role.
    hints = service_hints.get(role, service_hints)[request.fault]
    responsive = [node for node in running_nodes(service) if node.name not in conditions.paused]
    connected = [node for node in responsive if node.name not in conditions.partitioned]
    if len(service.node_names) - len(connected) > 1:
        hints = service_hints["multiple"]
    echo("\nWatch for")
    for hint in hints:
        text = hint.format(node=name)
        echo(textwrap.fill(text, 100, initial_indent="  - ", subsequent_indent="    "))
    if responsive:
        echo("\nDashboards and logs")
    for node in responsive:
        echo(f"  {node.name}  {node.url}/   {shell.follow_log(os.path.relpath(node.log, ROOT))}")
    if faults := _active_faults(service, conditions):
        echo(f"\nNow {', '.join(faults)}. Undo: {shell.script('break', service.name, 'heal')}")
        if not conditions.classroom:
            start_command = shell.script("start", service.name, shell.switch("classroom"))
            echo(f"To run in slow motion and log every step: {start_command}")


def main(argv: list[str]) -> int:
    """Run the command line and return the exit code."""
    shell = pop_calling_shell(argv)
    usage = f"usage: {shell.script('break', USAGE_ARGUMENTS)}"
    if {"-h", "-help", "--help"} & set(argv):
        echo(usage)
        for fault, description in FAULT_DESCRIPTIONS.items():
            echo(f"  {fault:<10} {description.format(node='NODE', ms='MS')}")
        echo(
            "For the lock manager, NODE may be `leader`. Without a NODE, heal applies to all nodes."
        )
        return 0
    try:
        request = parse_arguments(argv)
    except ValueError as error:
        sys.stderr.write(f"error: {error}\n{usage}\n")
        return 2
    return clusters.run_exclusively(request.fault, lambda: execute(request, shell))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
