"""Three Vault nodes with Raft storage, TLS and a file audit device, and hvac on the active node."""

import asyncio
import json
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from testkit.bench.load import VALUE, Target
from testkit.bench.servers import Testbed
from testkit.cluster import Cluster, NodeView, until

SIZE: Final = 3
JOIN_TIMEOUT_S: Final = 90
ENVIRONMENT: Final = {
    "CHECKPOINT_DISABLE": "1",  # No update check.
    "DBUS_SESSION_BUS_ADDRESS": "disabled:",  # Vault would otherwise leave a D-Bus daemon behind.
}


def _create_certificate(root: Path) -> None:
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=vault "
        "-addext subjectAltName=IP:127.0.0.1 -keyout server.key -out server.crt"
    )
    subprocess.run(command.split(), cwd=root, check=True, capture_output=True)


def _write_configuration(view: NodeView) -> None:
    view.data_dir.mkdir()
    listener = {
        "address": view.bind(),
        "cluster_address": view.bind("peer"),
        "tls_cert_file": "server.crt",
        "tls_key_file": "server.key",
    }
    configuration = {
        "api_addr": f"https://{view.bind()}",
        "cluster_addr": f"https://{view.bind('peer')}",
        "disable_mlock": True,
        "listener": {"tcp": listener},
        "storage": {"raft": {"path": str(view.data_dir), "node_id": f"node{view.index}"}},
    }
    view.data_dir.with_suffix(".json").write_text(json.dumps(configuration))


def _create_client(cluster: Cluster, index: int) -> Any:
    session = import_module("requests").Session()
    session.trust_env = False  # Otherwise requests looks for proxy settings on every call.
    session.verify = str(cluster.root / "server.crt")
    return import_module("hvac").Client(cluster.url(index), token="", session=session)


def _initialize(cluster: Cluster) -> tuple[Any, str]:
    """Initialize the first node, and return a client for it together with the unseal key."""
    client = _create_client(cluster, 0)
    result = client.sys.initialize(secret_shares=1, secret_threshold=1)
    client.token = result["root_token"]
    client.sys.submit_unseal_key(result["keys"][0])
    return client, result["keys"][0]


def _join(cluster: Cluster, index: int, unseal_key: str) -> None:
    client = _create_client(cluster, index)
    certificate = (cluster.root / "server.crt").read_text()
    client.sys.join_raft_cluster(cluster.url(0), leader_ca_cert=certificate)
    client.sys.submit_unseal_key(unseal_key)


def _count_voters(client: Any) -> int:
    servers = client.sys.read_raft_config()["data"]["config"]["servers"]
    return sum(server["voter"] for server in servers)


@asynccontextmanager
async def _connect(testbed: Testbed) -> AsyncIterator[tuple[Cluster, Any]]:
    """Yield the cluster and hvac's interface to a version 2 key-value mount."""
    with testbed.prepare_cluster(
        lambda view: ["vault", "server", f"-config={view.data_dir.with_suffix('.json')}"],
        SIZE,
        channels=("http", "peer"),
        env=ENVIRONMENT,
        scheme="https",
        ready_path="/v1/sys/seal-status",
    ) as cluster:
        _create_certificate(cluster.root)
        for view in cluster.views:
            _write_configuration(view)
        await cluster.start_all()
        client, unseal_key = await asyncio.to_thread(_initialize, cluster)
        await cluster.nodes[0].wait_url(cluster.url(0, "/v1/sys/health"), tls=cluster.tls)
        client.sys.enable_secrets_engine("kv", "secret", options={"version": "2"})
        client.sys.enable_audit_device("file", options={"file_path": f"{cluster.root}/audit.log"})
        for index in range(1, SIZE):
            await asyncio.to_thread(_join, cluster, index, unseal_key)
        # A new node starts as a non-voter, and writes do not wait for non-voters.
        await until(
            lambda: _count_voters(client) == SIZE,
            "all Vault nodes are voters",
            timeout_s=JOIN_TIMEOUT_S,
            poll_s=0.5,
        )
        yield cluster, client.secrets.kv.v2


@asynccontextmanager
async def set_key(testbed: Testbed) -> AsyncIterator[Target]:
    """Write the caller's own secret."""
    async with _connect(testbed) as (cluster, mount):
        yield Target(
            cluster,
            lambda caller: mount.create_or_update_secret(f"key{caller}", {"value": VALUE}),
            blocking=True,
        )


@asynccontextmanager
async def get_key(testbed: Testbed) -> AsyncIterator[Target]:
    """Read a secret that all callers share."""
    async with _connect(testbed) as (cluster, mount):
        mount.create_or_update_secret("key", {"value": VALUE})
        yield Target(
            cluster,
            lambda _: mount.read_secret_version("key", raise_on_deleted_version=True),
            blocking=True,
        )
