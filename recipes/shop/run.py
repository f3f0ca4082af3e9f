"""Run the shop on the four clusters of `scripts/start.sh`, until Ctrl-C or until a process ends.

The shop survives the following faults, each of which `scripts/tests/test_shop.py` causes:

* If the database is away for 10 s, each order is still shipped once. The client delays each
  retry, and the worker checks for an earlier shipment.
* If one order always fails or exits, only that order becomes a dead letter. The worker catches
  exceptions outside `with message`. After an exit, a supervisor such as systemd must restart it.
* If the event loop blocks, or 2,000 requests arrive together, no lock times out, and each price is
  loaded once. The storefront shares its clients, and sets the cache's `timeout` and the lock's
  `wait` to outlast the burst.
* If the login expires, or a secret is replaced, no request fails. With `SHOP_JWT_FILE`, the program
  logs in once as the role `shop` (see `secure-app-py/docs/jwt.md`). It reads a secret at each use.
* If the worker gets SIGTERM or is killed, no order is lost. The worker calls `sys.exit` on SIGTERM,
  which releases its lock. Otherwise the lock expires within 10 s.
* If an operator purges the queue or clears the cache, the shop keeps running without those orders
  or carts. This needs no code.
"""

import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

SHOP = Path(__file__).absolute().parent
ROOT = SHOP.parents[1]
PORT_BASE = int(os.environ.get("PORT_BASE", "8000"))
SOURCES = ("distributed-lock-py/src", "queue-py", "cache-py", "secure-app-py")
CERTIFICATE = ROOT / ".run/secure/server.crt"


def addresses(offset: int, count: int) -> str:
    """Return the addresses of a cluster's nodes."""
    return ",".join(f"127.0.0.1:{PORT_BASE + offset + index}" for index in range(count))


def start(program: str, token: str) -> subprocess.Popen[bytes]:
    """Start one of the shop's programs with one of the store's demo tokens."""
    variables = {
        "PYTHONPATH": os.pathsep.join(str(ROOT / source) for source in SOURCES),
        "LOCK_MANAGER_URL": addresses(0, 3),
        "MESSAGE_QUEUE_URL": addresses(100, 3),
        "MESI_CACHE_URL": addresses(200, 3),
        "SECURE_STORE_URL": addresses(300, 2),
        "SECURE_STORE_CERT": str(CERTIFICATE),
        "SECURE_STORE_TOKEN": token,
        "SHOP_DATABASE": str(ROOT / ".run/shop/shop.db"),
        "SHOP_PORT": os.environ.get("SHOP_PORT", str(PORT_BASE + 80)),
    }
    # In its own process group, the program gets one SIGTERM instead of Ctrl-C and SIGTERM.
    command = [sys.executable, "-u", str(SHOP / program)]
    return subprocess.Popen(command, env=os.environ | variables, start_new_session=True)


def main() -> None:
    """Prepare the shop, and run its two processes with a token that may only read."""
    if not CERTIFICATE.exists() or start("prepare.py", "token-admin-123").wait():
        sys.exit("Start all four clusters first, with scripts/start.sh or scripts\\start.ps1.")
    with ExitStack() as stack:
        processes = [start(name, "token-user-ABC") for name in ("storefront.py", "worker.py")]
        for process in processes:
            stack.enter_context(process)
            stack.callback(process.terminate)
        while all(process.poll() is None for process in processes):
            time.sleep(0.2)
    sys.exit("One of the shop's processes has ended.")


if __name__ == "__main__":
    for number in (signal.SIGTERM, getattr(signal, "SIGHUP", signal.SIGTERM)):
        signal.signal(number, signal.default_int_handler)
    with suppress(KeyboardInterrupt):
        main()
