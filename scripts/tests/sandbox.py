"""Temporary copies of the repository in which tests can run the scripts.

In a stub sandbox, each service's main.py is replaced by a small HTTP server that starts instantly
and can be configured to fail. That is enough to test that the scripts leave no process behind and
never signal an unrelated one. test_demo.py runs the scripts against the real services.
"""

import os
import random
import shutil
import site
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

import environment
from interpreter import interpreter_path
from nodekit.system import ports
from testkit.cluster.ports import EVEN_PORTS
from testkit.cluster.waiting import TIMEOUT_SCALE

SCRIPTS = Path(__file__).resolve().parent.parent
ROOT = SCRIPTS.parent
SERVICE_DIRECTORIES = ("distributed-lock-py", "queue-py", "cache-py", "secure-app-py")

# Copies include the bytecode, so that they need not compile it again. Another process may be about
# to rename a file with this pattern.
UNFINISHED_BYTECODE = "*.pyc.*"
# Sandboxes use the ports from here up to EVEN_PORTS, which testkit's clusters use.
FIRST_TEST_PORT = 9_000
# On a busy machine, a lock node can stall for longer than the default election timeout of 300 ms.
# The resulting election would change the documented responses.
LONG_TIMEOUTS = {"LOCK_MANAGER_ELECTION_TIMEOUT_MS": "2000"}
# The environment variable STUB_<NODE ID> selects a failure mode: exit, unready or ignore-sigterm.
STUB_MAIN = """
import http.server, os, signal, socketserver, ssl, sys, threading
flags = dict(flag.lstrip("-").partition("=")[::2] for flag in sys.argv[1:])
print("stub", flags["id"], "is starting", flush=True)
mode = os.environ.get("STUB_" + flags["id"].upper(), "serve")
if mode == "exit":
    sys.exit("error: this stub is configured to fail")
if mode == "ignore-sigterm":
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
data_dir = flags.get("dataDir") or flags["data_dir"]
os.makedirs(data_dir, exist_ok=True)
with open(os.path.join(data_dir, "starts"), "a") as starts:
    starts.write("started\\n")

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(503 if mode == "unready" else 200)
        self.end_headers()
        self.wfile.write(b"no quorum yet")

    def log_message(self, *_):
        pass

# HTTPServer would call getfqdn, which can take over 30 s on macOS.
class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True

def serve(address):
    host, port = address.split(":")
    server = Server((host, int(port)), Handler)
    if "secure-app-py" in __file__:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(os.environ["STUB_CERT"])
        server.socket = context.wrap_socket(server.socket, server_side=True)
    server.serve_forever()

if "raft_addr" in flags:
    threading.Thread(target=serve, args=(flags["raft_addr"],), daemon=True).start()
serve(flags.get("http_addr") or flags["addr"])
"""


def free_port_base() -> int:
    """Return a PORT_BASE for which all HTTP and Raft ports are currently free.

    Each pytest worker draws from its own range, because a port that another worker has chosen but
    not yet bound still appears to be free.
    """
    rng = random.Random()
    workers = min(int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")), 8)
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % workers
    ports_per_worker = (EVEN_PORTS.start - FIRST_TEST_PORT) // workers
    low = FIRST_TEST_PORT + worker * ports_per_worker
    high = low + ports_per_worker
    # The default Raft ports, their first fallback, and the HTTP ports of the four services.
    offsets = (-1000, -900, 0, 100, 200, 300)
    for _ in range(200):
        base = rng.randrange(low - min(offsets), high - max(offsets) - 2)
        if all(ports.is_free(base + offset + index) for offset in offsets for index in range(3)):
            return base
    raise RuntimeError("no free port range found")


class Sandbox:
    """A temporary copy of the repository with its own port range."""

    def __init__(self, root: Path, port_base: int) -> None:
        self.root = root
        self.port_base = port_base

    def run(
        self, script: str, *arguments: str, cwd: Path | None = None, **env: str
    ) -> subprocess.CompletedProcess[str]:
        """Run one of the bash scripts and capture its output."""
        return subprocess.run(
            ["bash", str(self.root / "scripts" / script), *arguments],
            cwd=cwd or self.root,
            env=self.environment() | env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=110 * TIMEOUT_SCALE,
            check=False,
        )

    def environment(self) -> dict[str, str]:
        """Return the environment variables for the scripts and the stub services."""
        return {
            **os.environ,
            **LONG_TIMEOUTS,
            "PORT_BASE": str(self.port_base),
            "STUB_CERT": str(self.root / "stub.pem"),
        }

    def pids(self, service: str) -> dict[str, int]:
        """Read the PID files of a service and return the PIDs by node name."""
        pid_files = (self.root / ".run" / service).glob("*.pid")
        return {path.stem: int(path.read_text()) for path in pid_files}


def copy_sources(root: Path, *directories: str) -> None:
    """Copy directories of the repository to `root`, without their tests, benchmarks and data."""
    ignore = shutil.ignore_patterns("tests", "bench", "data", UNFINISHED_BYTECODE)
    for directory in directories:
        shutil.copytree(ROOT / directory, root / directory, ignore=ignore)


def create_linked_venv(root: Path) -> None:
    """Create a .venv in `root` that uses the packages of this test run, without downloads."""
    venv = root / ".venv"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", str(venv)], check=True)
    site_packages = subprocess.check_output(
        [interpreter_path(venv), "-c", "import site; print(site.getsitepackages()[0])"],
        text=True,
    )
    Path(site_packages.strip(), "linked.pth").write_text("\n".join(site.getsitepackages()) + "\n")
    # Mark the requirements as installed, so that the scripts do not run pip.
    (venv / "installed").mkdir()
    for directory in (*SERVICE_DIRECTORIES, "testkit"):
        requirements = root / directory / "requirements.txt"
        if requirements.exists():
            environment.stamp_path(venv, requirements).touch()


def write_certificate(path: Path) -> None:
    """Write a new private key and a self-signed certificate to one PEM file."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "stub")])
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + timedelta(days=1))
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    key_pem = key.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    path.write_bytes(key_pem + certificate.public_bytes(pem))


@contextmanager
def stub_sandbox(root: Path) -> Iterator[Sandbox]:
    """Create a sandbox with stub services, and stop its clusters on exit."""
    copy_sources(root, "scripts", "nodekit")
    for directory in SERVICE_DIRECTORIES:
        (root / directory).mkdir()
        shutil.copy(ROOT / directory / "requirements.txt", root / directory)
    for directory in ("distributed-lock-py/src", "queue-py", "cache-py", "secure-app-py"):
        (root / directory).mkdir(exist_ok=True)
        (root / directory / "main.py").write_text(STUB_MAIN)
    write_certificate(root / "stub.pem")
    create_linked_venv(root)
    sandbox = Sandbox(root, free_port_base())
    yield sandbox
    result = sandbox.run("stop.sh")
    assert result.returncode == 0, result.stderr


@contextmanager
def real_sandbox(root: Path) -> Iterator[Sandbox]:
    """Create a sandbox with the real services, and stop its clusters on exit."""
    copy_sources(root, "scripts", "nodekit", "testkit", *SERVICE_DIRECTORIES)
    create_linked_venv(root)
    sandbox = Sandbox(root, free_port_base())
    yield sandbox
    sandbox.run("stop.sh")
