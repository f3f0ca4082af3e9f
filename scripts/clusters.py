"""Start and stop the clusters of this copy: what start.sh, stop.sh and their .ps1 twins call.

    python clusters.py start|stop|list [all|lock|queue|cache|secure] [--classroom] [--ps1[=RUNNER]]

--ps1 says that PowerShell is calling; with a RUNNER when it starts scripts by these words only.

Everything lives under .run/<service>/: <node>.log, <node>.pid (for people), <node>.json (what
`stop` trusts: the pid and when that process started) and data/<first port>/<node>, which stays when
the node stops. Each layout of ports has its own data: a cluster remembers its members' addresses.
Exit code 0; 1 when something failed (what was started is stopped again); 2 for a wrong argument.
"""

from __future__ import annotations

import json
import os
import signal
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from types import FrameType

import conditions
import pausing
import processes
import proxies
from catalogue import (
    HOST,
    ROOT,
    RUN,
    SERVICES,
    Failed,
    Node,
    Service,
    chosen,
    port_base,
    settle_raft,
)
from conditions import Conditions
from processes import say
from shells import Shell, calling

STOP_GRACE_S = 6.0
LOG_LINES = 20


@dataclass(frozen=True)
class Running:
    """A live node: what its .json file says, checked against the process table."""

    service: str
    name: str
    pid: int
    started: str
    base: int
    ports: tuple[int, ...]
    url: str
    log: str


def _read(path: Path) -> Running | None:
    try:
        fields = json.loads(path.read_text())
        return Running(**{**fields, "ports": tuple(fields["ports"])})
    except (OSError, ValueError, TypeError, KeyError):
        return None  # half-written when the power went: the process is gone as well


def running(service: Service) -> list[Running]:
    """The live nodes of `service`; files left by dead ones are removed."""
    found = []
    for path in sorted(service.run.glob("*.json")):
        node = _read(path)
        if node is not None and processes.started_at(node.pid) == node.started:
            found.append(node)
        else:
            _forget(path)
    return found


def _forget(path: Path) -> None:
    processes.delete(path)
    processes.delete(path.with_suffix(".pid"))


def _spawn(
    service: Service, base: int, node: Node, command: list[str]
) -> tuple[Running, subprocess.Popen[bytes]]:
    log = service.run / f"{node.name}.log"
    process = processes.start_detached([sys.executable, *command], cwd=service.run, log=log)
    # A child that is already gone is a zombie until we poll it, so its start can still not be read.
    started = processes.started_at(process.pid) or "gone"
    url = f"{service.scheme}://{HOST}:{node.ports[0]}"
    record = Running(service.name, node.name, process.pid, started, base, node.ports, url, str(log))
    path = service.run / f"{node.name}.json"
    partial = path.with_suffix(".part")
    partial.write_text(json.dumps(asdict(record)))
    processes.patiently(lambda: partial.replace(path))
    path.with_suffix(".pid").write_text(f"{process.pid}\n")
    return record, process


def _check_ports(
    wanted: list[tuple[Service, int, Node]], ours: list[Running], shell: Shell
) -> None:
    refused = []
    for service, _, node in wanted:
        for port in node.ports:
            trouble = processes.port_trouble(port)
            if trouble is None:
                continue
            holder = next((f"the {o.service} node {o.name}" for o in ours if port in o.ports), None)
            if holder:
                trouble = f"is taken by {holder} of this copy"
            refused.append(f"  port {port} (for {service.name} {node.name}) {trouble}")
    if refused:
        stop = shell.script("stop")
        moved = shell.with_variable("PORT_BASE", "18000", shell.script("start"))
        raise Failed(
            "\n".join(["ports are taken; nothing was started:", *refused])
            + f"\nStop what holds them ({stop} stops this copy's own nodes),"
            f" or move all of ours: {moved}"
        )


def opener() -> urllib.request.OpenerDirector:
    """For asking this copy's own nodes."""
    # Only our own child on loopback is asked, so its certificate proves nothing here.
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    )


def _why_not_ready(asking: urllib.request.OpenerDirector, url: str) -> str | None:
    """None when `url` answers 200, otherwise what it (or the socket) said."""
    try:
        with asking.open(url, timeout=2) as answer:
            return None if answer.status == 200 else f"answered {answer.status}"
    except urllib.error.HTTPError as error:
        return f"answered {error.code} {error.read(300).decode(errors='replace')}"
    except (OSError, ValueError) as error:
        return str(error)


def _wait_for(
    path: str, nodes: list[Running], children: dict[int, subprocess.Popen[bytes]]
) -> None:
    deadline_s = float(os.environ.get("START_TIMEOUT", "60"))
    deadline = time.monotonic() + deadline_s
    asking = opener()
    waiting = dict.fromkeys(nodes, "not asked yet")
    while waiting:
        for node in list(waiting):
            child = children.get(node.pid)
            code = child.poll() if child else None
            if code is not None:
                raise Failed(
                    f"{node.service} {node.name} exited with code {code}.{_last_lines(node)}"
                )
            why = _why_not_ready(asking, node.url + path)
            if why is None:
                del waiting[node]
            else:
                waiting[node] = why
        if waiting and time.monotonic() > deadline:
            node, why = next(iter(waiting.items()))
            names = ", ".join(f"{each.service} {each.name}" for each in waiting)
            raise Failed(
                f"not ready after {deadline_s:g} s (START_TIMEOUT): {names}; "
                f"{node.name}: {why}.{_last_lines(node)}"
            )
        if waiting:
            time.sleep(0.05)


def _last_lines(node: Running) -> str:
    try:
        text = Path(node.log).read_text(encoding="utf-8", errors="replace")
    except OSError as error:
        return f" Its log cannot be read: {error}"
    lines = text.splitlines()[-LOG_LINES:]
    return "\n".join([f" The end of {node.log}:", *(f"  | {line}" for line in lines)])


def start(services: list[Service], spread: bool, shell: Shell, classroom: bool = False) -> None:
    """Start what is not running of `services`; `spread` puts them beside each other (`all`).

    `classroom`: in slow motion and behind proxies; what runs at full speed is restarted.
    """
    base = port_base()
    if classroom:
        proxies.require_kit()
    plan: dict[Service, Conditions] = {}
    for service in services:
        if mine := running(service):
            # A cluster of which some nodes still run keeps its ports, wherever it was started.
            now = conditions.read(service) or Conditions(mine[0].base)
        else:
            proxies.clear(service)
            now = Conditions(base + (service.offset if spread else 0))
        if classroom and not now.classroom:
            if mine:
                say(f"Restarting the {service.name} nodes in slow motion; their data stays.")
                end([service])
            now = Conditions(now.base, classroom=True, proxied=True)
        if now.faults:
            heal = shell.script("break", service.name, "heal")
            raise Failed(f"{service.name}: {', '.join(now.faults)}, on purpose. Undo: {heal}")
        plan[service] = now
    _report(plan, {node.service for node in launch(plan, shell)}, shell)


def launch(plan: dict[Service, Conditions], shell: Shell, only: str = "") -> list[Running]:
    """Start the missing nodes of these clusters, wait until all are ready, return the new ones.

    only: that node alone, and until it is alive: without the others it may never be ready.
    """
    for service, now in plan.items():
        if now.proxied and proxies.report(service) is None and running(service):
            say(f"The proxies between the {service.name} nodes are gone: restarting the nodes.")
            end([service])
            now.paused, only = [], ""
    ours = [node for service in SERVICES for node in running(service)]
    wanted: list[tuple[Service, int, Node]] = []
    kept: list[Running] = []
    for service, now in plan.items():
        mine = [node for node in ours if node.service == service.name]
        kept += mine
        missing = set([only] if only else service.names) - {node.name for node in mine}
        if service.name == "lock" and not mine:
            settle_raft(now.base, service.data(now.base), processes.port_is_free)
        layout = service.nodes(now.base, service.data(now.base))
        wanted += [(service, now.base, node) for node in layout if node.name in missing]
    for service, _, _ in wanted:
        if not service.main.exists():
            raise Failed(f"{service.main.relative_to(ROOT)} is missing; is this a complete copy?")
    _check_ports(wanted, ours, shell)
    children: dict[int, subprocess.Popen[bytes]] = {}
    begun: list[Running] = []
    try:
        detours = {service: proxies.apply(service, now) for service, now in plan.items()}
        for service, at, node in wanted:
            service.data(at).mkdir(parents=True, exist_ok=True)
            command = [*detours[service].get(node.name, ()), str(service.main), *node.flags]
            if plan[service].classroom:
                command.append("--classroom")
            record, child = _spawn(service, at, node, command)
            begun.append(record)
            children[child.pid] = child
        if only or any(now.faults for now in plan.values()):
            _wait_for("/healthz", begun, children)
            return begun
        if begun:
            nodes = "1 node" if len(begun) == 1 else f"{len(begun)} nodes"
            say(f"Started {nodes}, waiting until each is ready ...")
        if any(now.classroom for now in plan.values()):
            say("In slow motion it can take half a minute until a cluster is ready.")
        _wait_for("/readyz", kept + begun, children)
    except BaseException:
        _end(begun)
        for service in plan:
            if not running(service):
                proxies.clear(service)
        raise
    return begun


def _report(plan: dict[Service, Conditions], begun: set[str], shell: Shell) -> None:
    for service, now in plan.items():
        nodes = running(service)
        if not nodes:
            raise Failed(
                f"{service.name}: its nodes were ready and are gone again; see {service.run}"
            )
        again = "" if service.name in begun else "  (was running already: nothing changed)"
        pace = ", in slow motion" if now.classroom else ""
        say(f"\n{service.name}: {service.title}{pace}{again}")
        for node in nodes:
            say(f"  {node.name}  {node.url}/   log {os.path.relpath(node.log, ROOT)}")
        say(f"  dashboard  {nodes[0].url}/")
        say(f"  try        {service.first_try(shell, nodes[0].url)}")
        if now.classroom:
            say(f"  watch      {shell.follow(os.path.relpath(nodes[0].log, ROOT))}")
            say(f"  break      {shell.script('break', service.name, 'partition', nodes[0].name)}")
    word = next(iter(plan)).name if len(plan) == 1 else "all"
    say(f"\nLogs and pids: {RUN}{os.sep}<service>{os.sep}   Data stays there when nodes stop.")
    say(f"Walkthrough: {shell.script('demo', word)}   Stop: {shell.script('stop', word)}")


def _end(nodes: list[Running]) -> bool:
    """Stop exactly these processes, politely first; True when none is left."""
    alive = [node for node in nodes if processes.started_at(node.pid) == node.started]
    for node in alive:
        pausing.resume(node.pid)  # a paused node cannot end in order
    processes.terminate([node.pid for node in alive])
    left = processes.wait_gone({node.pid: node.started for node in alive}, STOP_GRACE_S)
    for node in alive:
        if node.pid in left:
            say(
                f"{node.service} {node.name} (pid {node.pid}) did not stop in {STOP_GRACE_S:g} s:"
                " killing it"
            )
            processes.kill(node.pid)
    left = processes.wait_gone(left, STOP_GRACE_S)
    for node in nodes:
        if node.pid not in left:
            _forget(RUN / node.service / f"{node.name}.json")
    return not left


def end(services: list[Service]) -> None:
    """End the nodes of `services`, all at once, and then their proxies."""
    if not _end([node for service in services for node in running(service)]):
        raise Failed("some processes could not be stopped; their .pid files stay")
    for service in services:
        proxies.clear(service)


def stop(services: list[Service]) -> None:
    """Stop what runs of `services`, and say so."""
    found = {service.name: running(service) for service in services}
    end(services)
    for name, nodes in found.items():
        names = ", ".join(node.name for node in nodes)
        say(f"{name}: stopped {names}" if nodes else f"{name}: not running")


def show(services: list[Service]) -> None:
    """One line a live node, for scripts: service, node, URL, log; separated by tabs."""
    for service in services:
        for node in running(service):
            say("\t".join((node.service, node.name, node.url, node.log)))


def _interrupted(_signum: int, _frame: FrameType | None) -> None:
    raise KeyboardInterrupt


def caller(argv: list[str]) -> str | None:
    """Take `--ps1[=RUNNER]` out of `argv`: the runner, None when no PowerShell is calling."""
    for word in argv:
        if word == "--ps1" or word.startswith("--ps1="):
            argv.remove(word)
            return word[len("--ps1=") :]
    return None


def main(argv: list[str]) -> int:
    shell = calling(caller(argv))
    classroom = argv[:1] == ["start"] and "--classroom" in argv
    if classroom:
        argv.remove("--classroom")
    verb = argv[0] if argv else ""
    word = argv[1] if len(argv) > 1 else "all"
    services = chosen(word)
    if verb not in ("start", "stop", "list") or len(argv) > 2 or services is None:
        usage = f"usage: {verb or 'start|stop|list'} [all|{'|'.join(s.name for s in SERVICES)}]"
        wrong = f"error: unknown service {word!r}\n" if services is None else ""
        sys.stderr.write(f"{wrong}{usage}\n")
        return 2
    if verb == "list":
        show(services)
        return 0
    if verb == "start":
        return exclusively(verb, lambda: start(services, word == "all", shell, classroom))
    return exclusively(verb, lambda: stop(services))


def exclusively(verb: str, work: Callable[[], None]) -> int:
    """Do `work` while no other script changes this copy's clusters; the exit code."""
    signal.signal(signal.SIGTERM, _interrupted)
    try:
        with processes.FileLock(
            RUN / "scripts.lock", "Another start or stop is at work in this copy; waiting"
        ):
            work()
    except Failed as failure:
        sys.stderr.write(f"error: {failure}\n")
        return 1
    except KeyboardInterrupt:
        sys.stderr.write(
            f"interrupted: {verb} did not finish (a start stops what it had started)\n"
        )
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
