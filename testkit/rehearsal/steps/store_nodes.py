"""The operating tasks in docs/README.md, for the store's nodes and their data."""

import re
import shlex
import shutil
import time
from pathlib import Path
from random import Random
from typing import Final

from testkit.cluster import until
from testkit.rehearsal.checks.outages import DOWNTIME_S, Interval
from testkit.rehearsal.deployment.node import Node
from testkit.rehearsal.deployment.service import POLL_S
from testkit.rehearsal.deployment.store import StoreService
from testkit.rehearsal.production import Production
from testkit.rehearsal.steps.faults import delete_damaged_files
from testkit.rehearsal.steps.step import steps

LOGIN_LOCKOUT_S: Final = 10.0  # From secure-app-py/docs/tokens.md.


def _data_flags(node: Node) -> str:
    return f"--id {node.id} --data_dir {node.data_dir} --master_key_file master.key"


def _erase(store: StoreService, node: Node) -> None:
    node.erase_disk()
    store.audit_files.pop(node, None)


async def promote_replica(production: Production, rng: Random) -> None:
    """Swap the roles of the two nodes."""
    store = production.store
    _, replica = await store.roles()
    await store.run(
        f"secure-store promote --url {replica.url} --cert node.crt --cert peer.crt", on=replica
    )
    await store.wait_healthy()


async def force_promotion(production: Production, rng: Random) -> None:
    """Continue without the witness and the primary, and then let both return."""
    store = production.store
    primary, replica = await store.roles()

    async def reaches_witness() -> bool:
        return bool((await store.get(replica, "/status"))["witness"]["reachable"])

    async with production.downtime(store):
        store.kill(store.witness, primary)
        await store.run(f"secure-store promote --url {replica.url} --force")
    store.start(store.witness)
    await until(reaches_witness, "the new primary to reach the witness", poll_s=POLL_S)
    store.start(primary)
    await store.wait_healthy()
    await store.run(f"secure-store quarantine {_data_flags(primary)}", on=primary)


async def replace_node(production: Production, rng: Random) -> None:
    """Replace a lost node with an empty one that has the same ID and address."""
    store = production.store
    node, survivor = rng.sample(await store.roles(), 2)
    store.kill(node)
    _erase(store, node)
    await production.traffic.wait_for_success()
    (survivor.data_dir / f"audit/anchors-{node.id}.jsonl").unlink()
    store.configured_primary = survivor
    store.start(node)


async def move_node(production: Production, rng: Random) -> None:
    """Move the replica to another address, and restart the primary with that address."""
    store = production.store
    primary, replica = await store.roles()
    await store.wait_safe_to_stop(replica)
    await store.stop(replica)
    replica.move()
    store.configured_primary = primary
    store.start(replica)
    await production.publish_addresses()
    async with production.downtime(store):
        await store.restart(primary)


async def replace_witness(production: Production, rng: Random) -> None:
    """Start a new witness with an empty directory."""
    store = production.store
    store.kill(store.witness)
    store.witness.erase_disk()
    store.start(store.witness)


async def remove_and_add_witness(production: Production, rng: Random) -> None:
    """Restart both nodes without the witness, and then with a new one."""
    store = production.store
    for store.uses_witness in (False, True):
        primary, replica = await store.roles()
        await store.wait_safe_to_stop(replica)
        await store.restart(replica)
        await store.main_node()
        # No failover is possible while only one of the nodes has the witness.
        async with production.downtime(store):
            await store.restart(primary)
        if not store.uses_witness:
            await (await store.main_node()).process.wait_log("the pair's witness is now none")
            await replace_witness(production, rng)
        await store.wait_healthy()


async def verify_data_and_audit_logs(production: Production, rng: Random) -> None:
    """Run `doctor`, `audit archive` and `audit verify` for a running node."""
    store = production.store
    node, peer = rng.sample(store.nodes, 2)
    flags = _data_flags(node)
    if node in store.audit_files:
        flags += f" --audit_file {store.audit_files[node]}"
    await store.run(f"secure-store doctor {flags} --cert node.crt", on=node)
    await store.run(f"secure-store audit archive {flags} --to archive", on=node)
    await store.run(
        f"secure-store audit verify {flags} --peer {peer.url} --peer_cert peer.crt", on=node
    )


async def run_production_checklist(production: Production, rng: Random) -> None:
    """Run `doctor --production` with a node's own flags."""
    store, node = production.store, rng.choice(production.store.nodes)
    # The checklist would report the counters and the files that earlier faults have left.
    await store.restart(node)
    await store.wait_healthy()
    delete_damaged_files(store)
    await store.run("mkdir backups", on=node)
    primary, backup = await store.main_node(), store.working_directory(node) / "backups/monday"
    await store.run(f"secure-store backup {_data_flags(primary)} --out {backup}", on=primary)
    flags = f"{shlex.join(store.flags(node))} --backups backups --url {node.url}"
    output = await store.run(f"secure-store doctor --production {flags}", on=node, exit_code=1)
    # The manual predicts the first two for a pair from `init`. The disks are smaller than 1 GiB.
    assert set(re.findall(r"(?m)^FAIL +(\S+)", output)) == {"tls", "audit", "disk"}, output
    await store.run("rm -r backups", on=node)


async def repair_small_files(production: Production, rng: Random) -> None:
    """Damage each small file without which a node refuses to start, and apply its remedy."""
    store = production.store
    node, peer = rng.sample(store.nodes, 2)
    await store.wait_safe_to_stop(node)
    await store.stop(node)
    await store.run(f"cp {node.data_dir}/keyring.json saved.json")
    remedies = {
        "keyring.json": f"mv saved.json {node.data_dir}/keyring.json",
        "identity.json": f"mv {node.data_dir}/identity.json damaged.json",
    }
    for name, remedy in remedies.items():
        path = node.data_dir / name
        path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])
        store.start(node)
        assert await node.process.wait() == 2, f"wrong exit code with a damaged {name}"
        assert name in node.process.output(), f"the error message does not name {name}"
        await store.run(remedy)
    anchors = node.data_dir / f"audit/anchors-{peer.id}.jsonl"
    await store.run(f"mv {anchors} damaged.jsonl")
    store.start(node)
    await until(anchors.exists, "the node to start a new file of anchors", poll_s=POLL_S)


def _move_log_files(log: Path, directory: Path) -> None:
    for path in list(log.parent.glob("audit.log*")):
        shutil.move(path, directory)


async def move_audit_log(production: Production, rng: Random) -> None:
    """Move a node's audit log to another disk."""
    store, node = production.store, rng.choice(production.store.nodes)
    old_file = store.audit_files.get(node, node.data_dir / "audit/audit.log")
    directory = store.directory / f"audit-{rng.getrandbits(32):x}"
    store.workspace.mount_disk(directory)
    await store.wait_safe_to_stop(node)
    await store.stop(node)
    _move_log_files(old_file, directory)
    store.audit_files[node] = directory / "audit.log"
    store.start(node)


async def start_new_audit_log(production: Production, node: Node, rng: Random) -> None:
    """Set aside a moved audit log, to which the node has appended with another directory's keys."""
    store = production.store
    if (log := store.audit_files.get(node)) is None:
        return
    evidence = store.directory / f"evidence-{rng.getrandbits(32):x}"
    evidence.mkdir()
    _move_log_files(log, evidence)

    async def has_new_log() -> bool:
        await store.get(node, "/status")
        return log.exists() and log.stat().st_size > 0

    await until(has_new_log, "the node to start a new audit log", poll_s=POLL_S)
    flags = f"{_data_flags(node)} --audit_file {log}"
    await store.run(f"secure-store audit archive {flags} --to archive --accept mistake", on=node)
    await store.run(f"secure-store audit verify {flags}", on=node)


async def start_new_anchors(production: Production, node: Node, rng: Random) -> None:
    """Set aside the peer's anchors, if a node's audit log was reverted with its directory."""
    store = production.store
    if node in store.audit_files:
        return
    anchors = store.others(node)[0].data_dir / f"audit/anchors-{node.id}.jsonl"
    await store.run(f"mv {anchors} evidence-{rng.getrandbits(32):x}.jsonl")

    async def has_new_anchor() -> bool:
        await store.get(node, "/status")
        return anchors.exists() and anchors.read_bytes().count(b"\n") > 1  # The key comes first.

    await until(has_new_anchor, "the peer to start a new file of anchors", poll_s=POLL_S)


async def back_up_and_restore(production: Production, rng: Random) -> None:
    """Take a backup, let the visitors change their vouchers, and restore it as a new pair."""
    store, traffic = production.store, production.traffic
    async with traffic.paused("secure"):
        node = await store.main_node()
        vouchers = await traffic.write_all("secure")
        await store.run(f"secure-store backup {_data_flags(node)} --out backup", on=node)
    await store.run("secure-store backup --verify backup --master_key_file master.key", on=node)
    await traffic.write_all("secure")
    async with traffic.rolled_back("secure", vouchers), production.downtime(store):
        await store.stop(*store.all_nodes)
        await _restore(store, node)


async def salvage_database(production: Production, rng: Random) -> None:
    """Back up a copy of the primary's files, and restore it without tokens and secret IDs."""
    store, node = production.store, await production.store.main_node()
    directory = node.data_dir / "damaged-1"
    async with production.downtime(store):
        store.kill(*store.all_nodes)
        directory.mkdir()
        for path in [*node.data_dir.glob("store.db*"), node.data_dir / "keyring.json"]:
            shutil.copy(path, directory)
        flags = f"--data_dir {directory} --master_key_file master.key"
        await store.run(f"secure-store backup {flags} --out backup", on=node)
        await _restore(store, node, "--without_tokens")
        await store.wait_healthy()
        store.revoked_secret_ids.append(store.secret_id)
        store.revoked_tokens[store.monitoring_token["accessor"]] = store.monitoring_token["token"]
        await store.issue_secret_id()
    # The sites have kept trying the old secret ID, so the store may be throttling their logins.
    lockout_start_s = time.monotonic()
    await store.issue_monitoring_token()
    await production.traffic.wait_for_success()
    lockout = Interval(lockout_start_s, min(time.monotonic(), lockout_start_s + LOGIN_LOCKOUT_S))
    production.downtimes[store.name][lockout] = DOWNTIME_S


async def _restore(store: StoreService, node: Node, flags: str = "") -> None:
    """Replace the stopped pair with a new one, from the backup in a node's directory."""
    for old_node in store.all_nodes:
        _erase(store, old_node)
    await store.run(f"secure-store restore {_data_flags(node)} --from backup {flags}", on=node)
    (store.working_directory(node) / "backup").unlink()
    store.configured_primary = node
    store.start(store.witness, node, *store.others(node))


async def add_relay(production: Production, rng: Random) -> None:
    """Restart the witness with its relay, and write through it before and after a promotion."""
    store = production.store
    store.relay_address = f"{store.machines.hosts[store.witness.machine]}:8200"
    await store.wait_safe_to_stop(store.witness)
    await store.restart(store.witness)
    await store.wait_healthy()
    command = f"secure-store set relayed --url https://{store.relay_address}"
    await store.run(command, stdin="before")
    await promote_replica(production, rng)
    await store.run(command, stdin="after")


PROCEDURES: Final = steps(
    "secure",
    promote_replica,
    force_promotion,
    replace_node,
    move_node,
    replace_witness,
    remove_and_add_witness,
    verify_data_and_audit_logs,
    run_production_checklist,
    repair_small_files,
    move_audit_log,
    back_up_and_restore,
    salvage_database,
    add_relay,
)
