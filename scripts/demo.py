"""Run the walkthrough and check every response. demo.sh and demo.ps1 call this module.

    python demo.py [all|lock|queue|cache|secure] [--stay] [--ps1[=RUNNER]]

Clusters that are not running are started first and stopped at the end. With --stay, the demo
generates load after the walkthrough until Ctrl-C, so that the dashboards have something to show.

The exit code is 0 on success, 1 at the first unexpected response, 2 for invalid arguments and 130
after an interrupt.

The example names and values are Indonesian, such as kunci (lock or key), klien (client),
nama-antrean (queue name) and nama-kota (city name).
"""

import io
import json
import re
import signal
import sys
import time
from collections.abc import Callable
from contextlib import redirect_stdout
from pathlib import Path

import clusters
from clusters import RunningNode, running_nodes
from demo_clients import BashClient, PowerShellClient, Request, Response, ShellClient, send_quietly
from demo_load import generate_load
from processes import echo
from services import (
    ADMIN_TOKEN,
    SERVICE_CHOICES,
    USER_TOKEN,
    ScriptError,
    Service,
    select_services,
)
from shells import PowerShell, Shell, pop_calling_shell

# How long to wait for an asynchronous event, such as an election or a log line.
POLL_TIMEOUT_S = 20


def print_heading(text: str) -> None:
    """Print the heading of one service's part of the walkthrough."""
    echo(f"\n== {text}")


def print_step(text: str) -> None:
    """Print the description of the next step."""
    echo(f"\n-- {text}")


def check(condition: bool, expected: str, response: Response) -> None:
    """Raise ScriptError with the expected and the actual response unless `condition` holds."""
    if not condition:
        raise ScriptError(f"expected {expected}, got {response}")


def expect(response: Response, status: int, /, **fields: object) -> None:
    """Check the status code and the given fields of the JSON body. Other fields are ignored."""
    has_fields = all(response.fields.get(name) == value for name, value in fields.items())
    check(response.status == status and has_fields, f"{status} {json.dumps(fields)}", response)


def expect_exactly(response: Response, status: int, body: str) -> None:
    """Check the status code and the exact text of the body."""
    check(response == Response(status, body), f"exactly {status} {body}", response)


def poll[T](function: Callable[[], T | None], failure_message: str) -> T:
    """Call `function` until it returns a true value, and return that value."""
    deadline = time.monotonic() + POLL_TIMEOUT_S
    while not (result := function()):
        if time.monotonic() > deadline:
            raise ScriptError(f"{failure_message} after {POLL_TIMEOUT_S} s")
        time.sleep(0.1)
    return result


def find_leader_and_follower(nodes: list[RunningNode]) -> tuple[str, str] | None:
    """Return the URLs of the Raft leader and of one follower, or None during an election."""
    leader = follower = None
    for node in nodes:
        if send_quietly(f"{node.url}/status").fields.get("state") == "LEADER":
            leader = node.url
        else:
            follower = node.url
    return (leader, follower) if leader and follower else None


def demo_lock(client: ShellClient, nodes: list[RunningNode]) -> None:
    """Show an exclusive lock, a redirect to the leader and deadlock detection."""
    print_heading("A. Distributed lock manager (Raft)")
    print_step("Find the leader with /status")
    leader, follower = poll(lambda: find_leader_and_follower(nodes), "no leader was elected")
    expect(client.send(Request(f"{leader}/status")), 200, state="LEADER")
    acquire_url, release_url = f"{leader}/acquire", f"{leader}/release"

    # Release any locks that an interrupted demo left behind.
    for client_id in ("klien-A", "klien-B"):
        for lock_name in ("kunci-raft", "demo-left", "demo-right"):
            send_quietly(release_url, {"lock_name": lock_name, "client_id": client_id})

    print_step("Acquire an exclusive lock on the leader")
    body = {"lock_name": "kunci-raft", "lock_type": "exclusive", "client_id": "klien-A"}
    response = client.send(Request(acquire_url, body))
    expect(response, 200, status="acquired", **body)
    check(response.fields.get("fencing_token", 0) > 0, "a fencing token", response)

    print_step("Another client cannot acquire it (with wait_ms 0, the request does not wait)")
    attempt = {"lock_name": "kunci-raft", "client_id": "klien-B", "wait_ms": 0}
    expect(client.send(Request(acquire_url, attempt)), 409, error="Lock is held", status="held")

    print_step("A follower redirects to the leader with 307 (curl -L follows the redirect)")
    body = {"lock_name": "kunci-raft", "client_id": "klien-A"}
    response = client.send(Request(f"{follower}/release", body, expects_redirect=True))
    expect(response, 307, error="Not the leader", leader=leader)

    print_step("Release the lock")
    expect(client.send(Request(release_url, body)), 200, status="released")
    demo_deadlock(client, leader)


def demo_deadlock(client: ShellClient, leader: str) -> None:
    """Let two clients request each other's locks, and resolve the resulting deadlock."""

    def lock_request(action: str, lock_name: str, client_id: str) -> Request:
        return Request(f"{leader}/{action}", {"lock_name": lock_name, "client_id": client_id})

    def is_client_a_waiting() -> bool:
        waiters = send_quietly(f"{leader}/locks/demo-right").fields.get("waiters", [])
        return any(waiter["client_id"] == "klien-A" for waiter in waiters)

    print_step(
        "Deadlock: A holds demo-left, B holds demo-right, and each requests the other's lock"
    )
    expect(client.send(lock_request("acquire", "demo-left", "klien-A")), 200, status="acquired")
    expect(client.send(lock_request("acquire", "demo-right", "klien-B")), 200, status="acquired")
    client_class = type(client)
    with client_class() as background_client:
        background_client.start(lock_request("acquire", "demo-right", "klien-A"))
        echo("  (this request waits in the background)")
        poll(is_client_a_waiting, "klien-A is still not waiting for demo-right")
        response = client.send(lock_request("acquire", "demo-left", "klien-B"))
        cycle = ["klien-B", "klien-A"]
        expect(response, 409, error="Deadlock detected", status="deadlock", cycle=cycle)

        print_step("B releases its lock, and A's waiting request is granted immediately")
        response = client.send(lock_request("release", "demo-right", "klien-B"))
        expect(response, 200, status="released")
        response = background_client.finish()
    echo(f"  response to the waiting request: {response}")
    expect(response, 200, status="acquired", lock_name="demo-right", client_id="klien-A")
    for lock_name in ("demo-left", "demo-right"):
        expect(client.send(lock_request("release", lock_name, "klien-A")), 200, status="released")


def has_single_owner(client: ShellClient, nodes: list[RunningNode]) -> bool:
    """Return whether exactly one node serves the queue and all others name its owner.

    This can be false shortly after a start, while the queue is moving to another node.
    """
    statuses = []
    for node in nodes:
        response = client.send(Request(f"{node.url}/consume?queue=nama-antrean&forward=false"))
        if response.status == 421:
            expect(response, 421, error="Wrong node")
            check(":" in (response.fields.get("owner") or ""), "the owner's address", response)
        statuses.append(response.status)
    if statuses.count(204) == 1 and statuses.count(421) == len(nodes) - 1:
        return True
    echo("  (the queue is moving to another node, retrying)")
    return False


def demo_queue(client: ShellClient, nodes: list[RunningNode]) -> None:
    """Show how a message is produced, consumed and acknowledged, and which node owns the queue."""
    print_heading("B. Message queue (consistent hashing)")
    node_a, node_b = nodes[0].url, nodes[1].url
    message = {"queue": "nama-antrean", "body": "isi pesan baru"}

    def consume() -> str:
        response = client.send(Request(f"{node_b}/consume?queue=nama-antrean"))
        expect(response, 200, **message)
        return str(response.fields.get("id"))

    def acknowledge(message_id: str) -> None:
        response = client.send(Request(f"{node_b}/ack", {"message_id": message_id}))
        expect(response, 200, status="acknowledged")

    print_step("Produce a message on any node, which forwards it to the queue's owner")
    response = client.send(Request(f"{node_a}/produce", message))
    expect(response, 201, queue="nama-antrean", status="created")
    check("id" in response.fields, "a message ID", response)

    print_step("Consume it through another node")
    while (message_id := consume()) != response.fields["id"]:
        echo("  (an unacknowledged message from an interrupted demo was delivered again)")
        acknowledge(message_id)

    print_step("Acknowledge it")
    acknowledge(message_id)

    print_step("With ?forward=false, a node that does not own the queue responds with the owner")
    poll(
        lambda: has_single_owner(client, nodes),
        "still no single queue owner (one 204 response, and 421 from the other nodes)",
    )


def demo_cache(client: ShellClient, nodes: list[RunningNode]) -> None:
    """Show a hit, a miss and the invalidation of a shared copy."""
    print_heading("C. Coherent cache (MESI)")
    node_a, node_b, log_b = nodes[0].url, nodes[1].url, Path(nodes[1].log)

    def write(url: str, value: str) -> Response:
        return client.send(Request(f"{url}/write", {"key": "nama-kota", "value": value}))

    def read(url: str) -> Response:
        return client.send(Request(f"{url}/read?key=nama-kota"))

    def invalidation_lines() -> list[str]:
        lines = log_b.read_text(encoding="utf-8", errors="replace").splitlines()
        return [line for line in lines if re.search("INVALIDATE.*key=nama-kota", line)]

    print_step("Write on node A")
    response = write(node_a, "Balikpapan")
    expect(response, 200, status="ok", key="nama-kota", value="Balikpapan", state="M")

    print_step("Read on node A: a hit")
    expect(read(node_a), 200, key="nama-kota", value="Balikpapan", hit=True, source="cache")

    print_step("Read on node B: first a miss, which fetches the value, and then a hit")
    expect(read(node_b), 200, value="Balikpapan", state="S", hit=False, source="memory")
    expect(read(node_b), 200, value="Balikpapan", state="S", hit=True, source="cache")

    print_step(
        "Update on node A: node B's copy is invalidated before the response, as its log shows"
    )
    old_count = len(invalidation_lines())
    expect(write(node_a, "Samarinda"), 200, status="ok", value="Samarinda", state="M")
    new_lines = poll(
        lambda: invalidation_lines()[old_count:], f"no INVALIDATE line for nama-kota in {log_b}"
    )
    echo(new_lines[-1])
    expect(read(node_b), 200, value="Samarinda", hit=False)

    print_step("Get the metrics of node B")
    response = client.send(Request(f"{node_b}/metrics"))
    expect(response, 200)
    for name, minimum in (("hits", 1), ("misses", 2), ("invalidations_received", 1)):
        check(response.fields.get(name, 0) >= minimum, f"{name} >= {minimum}", response)


def demo_secure(client: ShellClient, nodes: list[RunningNode]) -> None:
    """Show authentication, role-based permissions and replication."""
    print_heading("D. Secure key-value store (TLS, roles, audit)")
    node_a, node_b = nodes[0].url, nodes[1].url

    print_step("A request without a token is rejected")
    response = client.send(Request(f"{node_a}/get?key=kunci1"))
    expect_exactly(response, 401, '{"error":"Authorization token required or invalid"}')

    print_step("The user role cannot write")
    body = {"key": "kunci1", "value": "gagal"}
    response = client.send(Request(f"{node_a}/set", body, USER_TOKEN))
    expect_exactly(response, 403, '{"error":"Insufficient permissions"}')

    print_step("The admin role can write")
    body = {"key": "kunci1", "value": "berhasil"}
    response = client.send(Request(f"{node_a}/set", body, ADMIN_TOKEN))
    expect_exactly(response, 200, '{"status":"ok","key":"kunci1","value":"berhasil"}')

    print_step("The value has been replicated to node B")
    response = client.send(Request(f"{node_b}/get?key=kunci1", token=USER_TOKEN))
    expect_exactly(response, 200, '{"key":"kunci1","value":"berhasil"}')


WALKTHROUGHS = {"lock": demo_lock, "queue": demo_queue, "cache": demo_cache, "secure": demo_secure}


def start_clusters(services: list[Service], shell: Shell) -> int:
    """Start the clusters and return the exit code. Print the usual output only on failure."""
    with redirect_stdout(io.StringIO()) as output:
        exit_code = clusters.run_exclusively("start", lambda: clusters.start(services, shell))
    if exit_code != 0 and output.getvalue():
        echo(output.getvalue().rstrip())
    return exit_code


def run_demo(services: list[Service], shell: Shell, stay: bool) -> int:
    """Start the clusters, run their walkthroughs and return the exit code."""
    client_class = PowerShellClient if isinstance(shell, PowerShell) else BashClient
    try:
        with client_class() as client:
            if exit_code := start_clusters(services, shell):
                return exit_code
            for service in services:
                WALKTHROUGHS[service.name](client, running_nodes(service))
        echo(f"\nEvery response was as expected: {' '.join(service.name for service in services)}")
        if stay:
            generate_load(services)
    except ScriptError as error:
        sys.stderr.write(f"error: {error}\n")
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


def _raise_keyboard_interrupt_on_signals() -> None:
    """Treat SIGTERM and a closed terminal like Ctrl-C, so that the demo's clusters are stopped."""
    for signal_number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signal_number, signal.default_int_handler)
    # Under nohup, SIGHUP is ignored and must stay ignored.
    if sys.platform != "win32" and signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        signal.signal(signal.SIGHUP, signal.default_int_handler)


def main(argv: list[str]) -> int:
    """Run the command line and return the exit code."""
    shell = pop_calling_shell(argv)
    names = [argument for argument in argv if argument != "--stay"] or ["all"]
    services = select_services(names[0])
    if services is None or len(names) > 1:
        sys.stderr.write(f"usage: demo.py [{SERVICE_CHOICES}] [--stay]\n")
        return 2
    _raise_keyboard_interrupt_on_signals()
    temporary_services = [service for service in services if not running_nodes(service)]
    if temporary_services:
        echo(f"Starting for this demo: {' '.join(service.name for service in temporary_services)}")
    stop_code = 0
    try:
        exit_code = run_demo(services, shell, stay="--stay" in argv)
    finally:
        if temporary_services:
            stop_code = clusters.run_exclusively("stop", lambda: clusters.stop(temporary_services))
    return 1 if stop_code != 0 else exit_code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
