"""Measure what a witness costs, and how long the store is unavailable when its primary stops.

    python bench/failover.py       Takes about one minute.

The primary is frozen with SIGSTOP, so its peers and clients receive nothing, as if its machine had
vanished. The last measurement writes a large Terraform state through the replica while another
client keeps writing small values. The script needs Linux or macOS.
"""

from __future__ import annotations

import argparse
import base64
import json
import logging
import os
import signal
import ssl
import statistics
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import import_paths  # noqa: F401
from contenders import SecureStore, WitnessedStore, create_certificate
from run import print_results, run_rounds

from secure_store.blocking import SecureClient, Trust

TOKEN = "token-admin-123"  # noqa: S105 - the public demo token
STATE_BYTES = 32 << 20


@contextmanager
def running(store: SecureStore) -> Iterator[SecureClient]:
    """Start a store, and yield a client with default settings."""
    try:
        store.start()
        trust = Trust(cert=store.directory / "server.crt")
        with SecureClient(store.urls, TOKEN, tls=trust) as client:
            yield client
    finally:
        store.stop()


def measure_outage_s(store: SecureStore, operation: Callable[[SecureClient], object]) -> float:
    """Return how long an operation takes if the primary has just stopped responding."""
    with running(store) as client:
        client.set("key", 1)
        primary = store.processes[0]
        primary.send_signal(signal.SIGSTOP)
        try:
            started_s = time.monotonic()
            operation(client)
            return time.monotonic() - started_s
        finally:
            primary.kill()


def transfer_state(url: str, certificate: Path) -> float:
    """Write and read an incompressible Terraform state, and return the duration in seconds."""
    filler = base64.b64encode(os.urandom(STATE_BYTES * 3 // 4 - 100)).decode()
    state = json.dumps({"version": 4, "serial": 1, "resources": [filler]}).encode()
    context = ssl.create_default_context(cafile=certificate)
    started_s = time.monotonic()
    for body in (state, None):
        request = urllib.request.Request(  # noqa: S310 - an https URL on loopback
            f"{url}/terraform/large", body, {"Authorization": f"Bearer {TOKEN}"}
        )
        with urllib.request.urlopen(request, context=context) as response:  # noqa: S310 - see above
            response.read()
    return time.monotonic() - started_s


def measure_large_state(directory: Path) -> None:
    """Print how much a large state delays other writes, and whether it causes a failover."""
    store = WitnessedStore(directory)
    with running(store) as client, ProcessPoolExecutor(1) as executor:
        transfer = executor.submit(transfer_state, store.urls[1], directory / "server.crt")
        latencies_s = []
        while not transfer.done():
            started_s = time.monotonic()
            client.set("key", 1)
            latencies_s.append(time.monotonic() - started_s)
            time.sleep(0.01)
        failovers = client.ask(client.primary, "GET", "/status")["epoch"] - 1
        print(
            f"\nwriting and reading a state of {STATE_BYTES >> 20} MiB: {transfer.result():.1f} s"
        )
        print(f"  slowest other set: {max(latencies_s) * 1000:.0f} ms, failovers: {failovers}")


def main() -> None:
    """Run all measurements and print their results."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=3, help="Number of rounds.")
    rounds = parser.parse_args().rounds
    logging.disable(logging.WARNING)  # The client warns about reads from the replica.
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        create_certificate(directory)
        stores = [SecureStore(directory), WitnessedStore(directory)]
        with running(stores[0]), running(stores[1]):
            table = run_rounds([*stores], ["set, 32 clients", "set, 1 client"], rounds, 1.0)
        for workload, row in table.items():
            print_results(workload, row, SecureStore.name)

        print("\nseconds until an operation completes after the primary has frozen")
        outages: list[tuple[str, type[SecureStore], Callable[[SecureClient], object]]] = [
            ("set, with a witness", WitnessedStore, lambda client: client.set("key", 2)),
            ("get, without a witness", SecureStore, lambda client: client.get("key")),
        ]
        for label, store_class, operation in outages:
            times_s = [measure_outage_s(store_class(directory), operation) for _ in range(rounds)]
            print(f"  {label:24} median {statistics.median(times_s):.2f}  max {max(times_s):.2f}")
        measure_large_state(directory)


if __name__ == "__main__":
    main()
