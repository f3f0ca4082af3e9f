"""The rotations in the secure store's operating.md and tokens.md."""

import json
import secrets
from random import Random
from typing import Any, Final

from testkit.cluster import until
from testkit.rehearsal.deployment.node import Node
from testkit.rehearsal.deployment.store import PUT_APPROLE, StoreService
from testkit.rehearsal.deployment.workspace import replace_file
from testkit.rehearsal.production import Production
from testkit.rehearsal.steps.credentials import TOKENS_RELOADED, presents_certificate
from testkit.rehearsal.steps.step import steps
from testkit.rehearsal.steps.store_nodes import promote_replica

CERTIFICATES_RELOADED: Final = "reloaded the changed certificate files"


async def _install_certificate(production: Production, node: Node) -> None:
    """Make the other hosts trust a node's `new.crt`, and then let the node use it."""
    store = production.store
    directory = store.working_directory(node)
    certificate = (directory / "new.crt").read_text()
    if node is store.witness:
        pin_files = dict.fromkeys(store.nodes, "witness.crt")
    else:
        pin_files = {store.others(node)[0]: "peer.crt", store.witness: "nodes.crt"}
        replace_file(store.trust_file, store.trust_file.read_text() + certificate)
        await production.proxy.reload()
    async with store.expect_log(CERTIFICATES_RELOADED, pin_files):
        for other, name in pin_files.items():
            with (store.working_directory(other) / name).open("a") as file:
                file.write(certificate)
    async with store.expect_log(CERTIFICATES_RELOADED, [node]):
        (directory / "new.key").replace(directory / "node.key")
        (directory / "new.crt").replace(directory / "node.crt")
    store.register_keys()
    # The listener and the link to the witness reload separately, and both log the same line.
    await until(lambda: presents_certificate(node, certificate), f"{node.id}'s new certificate")
    await store.wait_healthy()


async def renew_certificates(production: Production, rng: Random) -> None:
    """Renew the certificates of both nodes and of the witness."""
    store = production.store
    for node in rng.sample(store.all_nodes, 3):
        hosts = " ".join(f"--host {host}" for host in store.aliases)
        await store.run(f"secure-store cert {hosts} --cert new.crt --key new.key", on=node)
        await _install_certificate(production, node)
    # Open connections would hide a client or a peer that does not trust a new certificate.
    primary = await store.main_node()
    await store.wait_safe_to_stop(primary)
    await store.restart(primary)


async def use_certificate_authority(production: Production, rng: Random) -> None:
    """Give the primary a certificate from the operator's own CA."""
    store, node = production.store, await production.store.main_node()
    request = "openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    authority = store.directory / "ca"
    if not (store.directory / "ca.crt").exists():
        await store.run(
            f'{request} -x509 -days 3650 -subj "/CN=Our authority" -keyout ca.key -out ca.crt'
        )
        # HAProxy accepts a pinned certificate only if it is self-signed, so it needs the CA.
        certificate = (store.directory / "ca.crt").read_text()
        replace_file(store.trust_file, store.trust_file.read_text() + certificate)
    names = ",".join(["DNS:localhost", *(f"IP:{host}" for host in store.machines.hosts)])
    await store.run(
        f"{request} -subj /CN=store-{node.id} -addext subjectAltName={names} "
        "-addext extendedKeyUsage=serverAuth,clientAuth -keyout new.key -out new.csr",
        on=node,
    )
    await store.run(
        f"openssl x509 -req -in new.csr -CA {authority}.crt -CAkey {authority}.key -days 365 "
        "-copy_extensions copy -out new.crt",
        on=node,
    )
    await _install_certificate(production, node)
    # Make the peers and the clients open new connections to the node.
    await store.wait_safe_to_stop(node)
    await store.restart(node)
    await store.wait_healthy()
    if await store.main_node() is not node:
        await promote_replica(production, rng)


async def replace_mounted_master_key(production: Production, rng: Random) -> None:
    """Start a node with a new and an old master key on read-only mounts, and drop the old one."""
    store, node = production.store, rng.choice(production.store.nodes)
    await store.run("secure-store key make mounted.key", on=node)
    await store.stop(node)
    await store.run("touch master.key.old", on=node)
    await store.run("mount --bind -o ro master.key master.key.old", on=node)
    await store.run("mount --bind -o ro mounted.key master.key", on=node)
    store.register_keys()
    store.start(node)
    await store.wait_healthy()
    await store.stop(node)
    await store.run("umount master.key master.key.old", on=node)
    await store.run("rm master.key.old", on=node)
    await store.run("mv mounted.key master.key", on=node)
    store.start(node)


async def rotate_keys(production: Production, rng: Random) -> None:
    """Rotate the data key, and then the master key, of each node."""
    store = production.store
    for node in store.nodes:
        command = f"secure-store key rotate --url {node.url} --cert node.crt"
        await store.run(command, on=node)
        await store.run(f"{command} --master", on=node)
        (store.working_directory(node) / "master.key.old").unlink()
    store.register_keys()


async def replace_issued_token(production: Production, rng: Random) -> None:
    """Replace Prometheus's token."""
    store, old = production.store, production.store.monitoring_token
    await store.issue_monitoring_token()
    await store.run(f"secure-store token revoke {old['accessor']}")
    store.revoked_tokens[old["accessor"]] = old["token"]


async def _reissue_approle(store: StoreService) -> None:
    old = store.secret_id
    await store.run(PUT_APPROLE)
    await store.issue_secret_id()
    await store.run(f"secure-store approle destroy-secret-id shop {old['accessor']}")
    await store.run("secure-store token revoke approle:shop")
    store.revoked_secret_ids.append(old)


async def reissue_approle(production: Production, rng: Random) -> None:
    """Replace the application's secret ID, and revoke the tokens from its earlier logins."""
    store = production.store
    credentials = {name: store.secret_id[name] for name in ("role_id", "secret_id")}
    login = await store.call("POST", "/login", credentials)
    await _reissue_approle(store)
    store.revoked_tokens[login["accessor"]] = store.workspace.add_secret(
        "a login token", login["token"]
    )


async def _write_static_tokens(store: StoreService, entries: list[Any]) -> None:
    async with store.expect_log(TOKENS_RELOADED, store.nodes):
        for node in store.nodes:
            replace_file(store.working_directory(node) / "tokens.json", json.dumps(entries))


async def _add_successor(store: StoreService) -> tuple[Any, Any]:
    """Give the operator a new static token. Return the entries of the old and the new token."""
    draft = store.directory / "tokens.json"
    replace_file(draft, (store.working_directory(store.nodes[0]) / "tokens.json").read_text())
    name = f"ops-{secrets.token_hex(3)}"
    token = await store.run(f"secure-store token bootstrap tokens.json --name {name} --role admin")
    old, new = json.loads(draft.read_text())
    await _write_static_tokens(store, [old, new])
    store.revoked_tokens[old["name"]] = store.admin_token
    store.admin_token = store.workspace.add_secret(f"the static token {name}", token)
    return old, new


async def retire_static_token(production: Production, rng: Random) -> None:
    """Let a new static token adopt the descendants of the old one, and remove the old one."""
    store = production.store
    old, new = await _add_successor(store)
    await store.run(f"secure-store token adopt file:{old['name']}")
    await _write_static_tokens(store, [new])


async def revoke_leaked_token(production: Production, rng: Random) -> None:
    """Remove a static token, and replace everything that descends from it."""
    store, descendant = production.store, production.store.monitoring_token
    _, new = await _add_successor(store)
    async with production.downtime(store):  # The application's AppRole ends too.
        await _write_static_tokens(store, [new])
        await _reissue_approle(store)
    await store.issue_monitoring_token()
    store.revoked_tokens[descendant["accessor"]] = descendant["token"]


PROCEDURES: Final = steps(
    "secure",
    renew_certificates,
    use_certificate_authority,
    replace_mounted_master_key,
    rotate_keys,
    replace_issued_token,
    reissue_approle,
    retire_static_token,
    revoke_leaked_token,
)
