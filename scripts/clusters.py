"""Start, stop and list the clusters of this checkout. The start and stop scripts call this module.

    python clusters.py start|stop|list [all|lock|queue|cache|secure] [--classroom] [--ps1[=RUNNER]]

With --ps1, suggested commands use PowerShell syntax, and script names are prefixed with RUNNER.

The files of each node are in .run/<service>/:

    <node>.log            The node's output.
    <node>.pid            The PID, for the user's convenience.
    <node>.json           The PID and start time by which `stop` identifies the process.
    data/<port>/<node>/   The data, which is kept when the node stops. <port> is the cluster's first
                          HTTP port. A cluster stores its members' addresses, so its data cannot
                          be reused on other ports.

The exit code is 0 on success, 1 on failure and 2 for invalid arguments. A failed start stops the
nodes that it has started.
"""

import json
import os
import signal
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Collection
from dataclasses import asdict, dataclass
from pathlib import Path

import proxies
from conditions import Conditions, read_conditions
from nodekit_modules import files, layouts, process_control
from port_conflicts import describe_conflict
from processes import echo, exclusive_lock, start_detached
from services import (
    HOST,
    ROOT,
    RUN_DIR,
    SERVICE_CHOICES,
    SERVICES,
    ScriptError,
    Service,
    choose_raft_ports,
    port_base,
    select_services,
)
from shells import Shell, pop_calling_shell

STOP_TIMEOUT_S = 6.0
LOG_TAIL_LINES = 20


@dataclass(frozen=True)
class RunningNode:
    """A node that the scripts have started, as recorded in its .json file.

    Attributes:
        service: The name of its service.
        name: The name of the node.
        pid: The process ID.
        started: The start time of the process, which distinguishes it from a later one with the
            same PID.
        base: The first HTTP port of its cluster.
        ports: The ports that it listens on, starting with the HTTP port.
        url: The URL of its HTTP API.
        log: The path of its log file.
    """

    service: str
    name: str
    pid: int
    started: str
    base: int
    ports: tuple[int, ...]
    url: str
    log: str

    def is_alive(self) -> bool:
        """Return whether the process that was recorded is still running."""
        return process_control.start_time(self.pid) == self.started


def _read_record(path: Path) -> RunningNode | None:
    try:
        fields = json.loads(path.read_text())
        return RunningNode(**{**fields, "ports": tuple(fields["ports"])})
    except OSError, ValueError, TypeError, KeyError:
        # Only a power failure can truncate the file, so the process is no longer running.
        return None


def _delete_record(path: Path) -> None:
    files.unlink(path, missing_ok=True)
    files.unlink(path.with_suffix(".pid"), missing_ok=True)


def running_nodes(service: Service) -> list[RunningNode]:
    """Return the running nodes of a service, and delete the records of nodes that have exited."""
    nodes = []
    for path in sorted(service.run_dir.glob("*.json")):
        node = _read_record(path)
        if node is not None and node.is_alive():
            nodes.append(node)
        else:
            _delete_record(path)
    return nodes


def _spawn(
    service: Service, base_port: int, spec: layouts.NodeSpec, arguments: list[str]
) -> tuple[RunningNode, subprocess.Popen[bytes]]:
    """Start one node in the background and write its record."""
    log = service.run_dir / f"{spec.name}.log"
    process = start_detached([sys.executable, *arguments], cwd=service.run_dir, log=log)
    # A child that has already exited has no start time. `_wait_for` reports its exit code.
    start_time = process_control.start_time(process.pid) or "gone"
    url = f"{service.scheme}://{HOST}:{spec.ports[0]}"
    node = RunningNode(
        service.name, spec.name, process.pid, start_time, base_port, spec.ports, url, str(log)
    )
    path = service.run_dir / f"{spec.name}.json"
    temporary_path = path.with_suffix(".part")
    temporary_path.write_text(json.dumps(asdict(node)))
    files.replace(temporary_path, path)
    path.with_suffix(".pid").write_text(f"{process.pid}\n")
    return node, process


def _first_port(service: Service, services: Collection[Service], base_port: int) -> int:
    """Return the first HTTP port of a service that is started as one of `services`."""
    return base_port + (service.port_offset if len(services) > 1 else 0)


def _suggest_other_ports(plan: dict[Service, Conditions], shell: Shell) -> str:
    """Return the command that starts the same clusters on free ports."""
    arguments = [service.name for service in plan] if len(plan) == 1 else []
    if any(conditions.classroom for conditions in plan.values()):
        arguments.append(shell.switch("classroom"))
    for base_port in range(18000, 60000, 10000):
        first_ports = {service: _first_port(service, plan, base_port) for service in plan}
        if not any(
            describe_conflict(port)
            for service, first_port in first_ports.items()
            for spec in service.nodes(first_port, service.data_dir(first_port))
            for port in spec.ports
        ):
            command = shell.script("start", *arguments)
            return shell.with_variable("PORT_BASE", str(base_port), command)
    return "set PORT_BASE"


def _check_ports(
    to_start: list[tuple[Service, layouts.NodeSpec]],
    running: list[RunningNode],
    plan: dict[Service, Conditions],
    shell: Shell,
) -> None:
    """Raise ScriptError with a list of all conflicts if any required port is unavailable."""
    conflicts = []
    for service, spec in to_start:
        for port in spec.ports:
            conflict = describe_conflict(port)
            if conflict is None:
                continue
            if owner := next((node for node in running if port in node.ports), None):
                conflict = f"is in use by the {owner.service} node {owner.name} of this checkout"
            conflicts.append(f"  port {port} (for {service.name} {spec.name}) {conflict}")
    if conflicts:
        raise ScriptError(
            "\n".join(["nothing was started, because these ports are unavailable:", *conflicts])
            + f"\nFree the ports ({shell.script('stop')} stops this checkout's nodes),"
            f" or use different ones: {_suggest_other_ports(plan, shell)}"
        )


def unverified_tls_context() -> ssl.SSLContext:
    """Return a TLS context that accepts the self-signed certificate of a local node.

    The scripts connect only to their own child processes on the loopback interface, so verifying
    the certificate would add no security.
    """
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def local_opener() -> urllib.request.OpenerDirector:
    """Return a URL opener for local nodes, which ignores proxy settings and certificates."""
    return urllib.request.build_opener(
        urllib.request.ProxyHandler({}),
        urllib.request.HTTPSHandler(context=unverified_tls_context()),
    )


def _probe(opener: urllib.request.OpenerDirector, url: str) -> str | None:
    """Return None if `url` responds with 200. Otherwise describe the response or the error."""
    try:
        with opener.open(url, timeout=2) as response:
            return None if response.status == 200 else f"HTTP {response.status}"
    except urllib.error.HTTPError as error:
        return f"HTTP {error.code} {error.read(300).decode(errors='replace')}"
    except (OSError, ValueError) as error:
        return str(error)


def _wait_for(
    endpoint: str, nodes: list[RunningNode], children: dict[int, subprocess.Popen[bytes]]
) -> None:
    """Poll `path` until every node responds with 200. Fail if a child exits or time runs out."""
    timeout_s = float(os.environ.get("START_TIMEOUT", "60"))
    deadline = time.monotonic() + timeout_s
    opener = local_opener()
    pending = dict.fromkeys(nodes, "not probed yet")
    while pending:
        for node in list(pending):
            child = children.get(node.pid)
            exit_code = child.poll() if child else None
            if exit_code is not None:
                raise ScriptError(
                    f"{node.service} {node.name} exited with code {exit_code}.{_log_tail(node)}"
                )
            reason = _probe(opener, node.url + endpoint)
            if reason is None:
                del pending[node]
            else:
                pending[node] = reason
        if pending and time.monotonic() > deadline:
            node, reason = next(iter(pending.items()))
            names = ", ".join(f"{other.service} {other.name}" for other in pending)
            raise ScriptError(
                f"not ready after {timeout_s:g} s (START_TIMEOUT): {names}; "
                f"{node.name}: {reason}.{_log_tail(node)}"
            )
        if pending:
            time.sleep(0.05)


def _log_tail(node: RunningNode) -> str:
    try:
        text = Path(node.log).read_text(encoding="utf-8", errors="replace")
    except OSError as error:
        return f" Cannot read its log: {error}"
    lines = text.splitlines()[-LOG_TAIL_LINES:]
    return "\n".join([f" Last lines of {node.log}:", *(f"  | {line}" for line in lines)])


def start(services: list[Service], shell: Shell, classroom: bool = False) -> None:
    """Start the nodes that are not running, and print their addresses.

    Args:
        services: The services to start. If there are several, each uses its port offset.
        shell: The shell for which suggested commands are formatted.
        classroom: Run in slow motion and behind proxies. A cluster that is running at full speed
            is restarted.
    """
    base_port = port_base()
    if classroom:
        proxies.require_testkit()
    plan: dict[Service, Conditions] = {}
    for service in services:
        if nodes := running_nodes(service):
            # A partly running cluster keeps its ports, regardless of the current PORT_BASE.
            conditions = read_conditions(service) or Conditions(nodes[0].base)
        else:
            proxies.clear(service)
            conditions = Conditions(_first_port(service, services, base_port))
        if classroom and not conditions.classroom:
            if nodes:
                echo(f"Restarting the {service.name} nodes in slow motion. Their data is kept.")
                shut_down([service])
            conditions = Conditions(conditions.base, classroom=True, proxied=True)
        if conditions.fault_descriptions:
            faults = ", ".join(conditions.fault_descriptions)
            heal = shell.script("break", service.name, "heal")
            raise ScriptError(f"{service.name} has injected faults: {faults}. Undo: {heal}")
        plan[service] = conditions
    new_nodes = launch(plan, shell)
    _print_summary(plan, {node.service for node in new_nodes}, shell)


def launch(plan: dict[Service, Conditions], shell: Shell, only_node: str = "") -> list[RunningNode]:
    """Start the missing nodes of the clusters, wait until all are ready, and return the new nodes.

    Args:
        plan: The services to start, and the conditions under which each one runs.
        shell: The shell for which suggested commands are formatted.
        only_node: The name of the only node to start. In that case, wait only until it responds to
            /healthz, because it may never become ready while its peers are down.
    """
    for service, conditions in plan.items():
        if conditions.proxied and proxies.read_status(service) is None and running_nodes(service):
            echo(f"The proxies of the {service.name} cluster have exited. Restarting the nodes.")
            shut_down([service])
            conditions.paused = []
            only_node = ""  # The whole cluster is down now.
    all_running = [node for service in SERVICES for node in running_nodes(service)]
    to_start: list[tuple[Service, layouts.NodeSpec]] = []
    already_running: list[RunningNode] = []
    for service, conditions in plan.items():
        nodes = [node for node in all_running if node.service == service.name]
        already_running += nodes
        required_names = [only_node] if only_node else service.node_names
        missing_names = set(required_names) - {node.name for node in nodes}
        data_dir = service.data_dir(conditions.base)
        if service.name == "lock" and not nodes:
            choose_raft_ports(conditions.base, data_dir)
        specs = service.nodes(conditions.base, data_dir)
        to_start += [(service, spec) for spec in specs if spec.name in missing_names]
    for service, _ in to_start:
        if not service.main_file.exists():
            main_file = service.main_file.relative_to(ROOT)
            raise ScriptError(f"{main_file} is missing. Use a complete checkout of the repository.")
    _check_ports(to_start, all_running, plan, shell)
    children: dict[int, subprocess.Popen[bytes]] = {}
    new_nodes: list[RunningNode] = []
    try:
        launcher_arguments = {service: proxies.apply(service, plan[service]) for service in plan}
        for service, spec in to_start:
            conditions = plan[service]
            service.data_dir(conditions.base).mkdir(parents=True, exist_ok=True)
            arguments = [
                *launcher_arguments[service].get(spec.name, ()),
                str(service.main_file),
                *spec.flags,
            ]
            if conditions.classroom:
                arguments.append("--classroom")
            node, child = _spawn(service, conditions.base, spec, arguments)
            new_nodes.append(node)
            children[child.pid] = child
        if only_node or any(conditions.fault_descriptions for conditions in plan.values()):
            _wait_for("/healthz", new_nodes, children)
            return new_nodes
        if new_nodes:
            count = "1 node" if len(new_nodes) == 1 else f"{len(new_nodes)} nodes"
            echo(f"Started {count}, waiting until each is ready ...")
        if any(conditions.classroom for conditions in plan.values()):
            echo("In slow motion, a cluster can take half a minute to become ready.")
        _wait_for("/readyz", already_running + new_nodes, children)
    except BaseException:
        _stop_nodes(new_nodes)
        for service in plan:
            if not running_nodes(service):
                proxies.clear(service)
        raise
    return new_nodes


def _print_summary(
    plan: dict[Service, Conditions], started_services: set[str], shell: Shell
) -> None:
    for service, conditions in plan.items():
        nodes = running_nodes(service)
        if not nodes:
            raise ScriptError(
                f"the {service.name} nodes exited after becoming ready; see {service.run_dir}"
            )
        note = "" if service.name in started_services else "  (already running, nothing changed)"
        mode = ", in slow motion" if conditions.classroom else ""
        echo(f"\n{service.name}: {service.title}{mode}{note}")
        for node in nodes:
            echo(f"  {node.name}  {node.url}/   log {os.path.relpath(node.log, ROOT)}")
        first = nodes[0]
        echo(f"  dashboard  {first.url}/")
        echo(f"  try        {service.example_request(shell, first.url)}")
        if conditions.classroom:
            echo(f"  watch      {shell.follow_log(os.path.relpath(first.log, ROOT))}")
            # Only a lock dashboard can show the other side of a partition, so other services must
            # keep the first node in the majority.
            target = "leader" if service.name == "lock" else nodes[-1].name
            echo(f"  break      {shell.script('break', service.name, 'partition', target)}")
    name = next(iter(plan)).name if len(plan) == 1 else "all"
    echo(f"\nLogs, PIDs and data: {RUN_DIR}{os.sep}<service>{os.sep}   Data is kept after a stop.")
    echo(f"Walkthrough: {shell.script('demo', name)}   Stop: {shell.script('stop', name)}")


def _stop_nodes(nodes: list[RunningNode]) -> bool:
    """Stop the nodes gracefully, kill those that do not exit, and return whether all are gone."""
    alive = [node for node in nodes if node.is_alive()]
    for node in alive:
        process_control.resume(node.pid)  # A paused node cannot shut down gracefully.
    process_control.terminate(*(node.pid for node in alive))
    start_times = {node.pid: node.started for node in alive}
    remaining = process_control.wait_for_exit(start_times, STOP_TIMEOUT_S)
    for node in alive:
        if node.pid in remaining:
            echo(
                f"{node.service} {node.name} (pid {node.pid}) did not stop in {STOP_TIMEOUT_S:g} s:"
                " killing it"
            )
            process_control.kill(node.pid)
    remaining = process_control.wait_for_exit(remaining, STOP_TIMEOUT_S)
    for node in nodes:
        if node.pid not in remaining:
            _delete_record(RUN_DIR / node.service / f"{node.name}.json")
    return not remaining


def shut_down(services: list[Service]) -> None:
    """Stop all nodes of the services concurrently, and then their proxies."""
    if not _stop_nodes([node for service in services for node in running_nodes(service)]):
        raise ScriptError("some nodes could not be stopped; their .pid files have been kept")
    for service in services:
        proxies.clear(service)


def stop(services: list[Service]) -> None:
    """Stop the services and print which nodes were stopped."""
    nodes_by_service = {service.name: running_nodes(service) for service in services}
    shut_down(services)
    for name, nodes in nodes_by_service.items():
        node_names = ", ".join(node.name for node in nodes)
        echo(f"{name}: stopped {node_names}" if nodes else f"{name}: not running")


def list_nodes(services: list[Service]) -> None:
    """Print one tab-separated line for each running node: service, node, URL and log file."""
    for service in services:
        for node in running_nodes(service):
            echo("\t".join((node.service, node.name, node.url, node.log)))


def run_exclusively(command: str, action: Callable[[], None]) -> int:
    """Call `action` while no other script can change the clusters, and return an exit code."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with exclusive_lock(
            RUN_DIR / "scripts.lock", "Waiting for another start or stop in this checkout to finish"
        ):
            action()
    except ScriptError as error:
        sys.stderr.write(f"error: {error}\n")
        return 1
    except KeyboardInterrupt:
        sys.stderr.write(
            f"interrupted: {command} did not finish. Any nodes that it started have been stopped.\n"
        )
        return 130
    return 0


def main(argv: list[str]) -> int:
    """Run the command line and return the exit code."""
    shell = pop_calling_shell(argv)
    classroom = argv[:1] == ["start"] and "--classroom" in argv
    if classroom:
        argv.remove("--classroom")
    command = argv[0] if argv else ""
    name = argv[1] if len(argv) > 1 else "all"
    services = select_services(name)
    if command not in ("start", "stop", "list") or len(argv) > 2 or services is None:
        if services is None:
            sys.stderr.write(f"error: unknown service {name!r}\n")
        sys.stderr.write(f"usage: {command or 'start|stop|list'} [{SERVICE_CHOICES}]\n")
        return 2
    if command == "list":
        list_nodes(services)
        return 0
    if command == "start":
        return run_exclusively(command, lambda: start(services, shell, classroom))
    return run_exclusively(command, lambda: stop(services))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
