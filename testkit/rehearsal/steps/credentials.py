"""The rotations in deploy/machines.md, and those of the application's own keys."""

import asyncio
import secrets
import ssl
from random import Random
from typing import Final

from testkit.rehearsal.deployment.node import Node
from testkit.rehearsal.deployment.quorum_service import TOKEN_RIGHTS
from testkit.rehearsal.deployment.workspace import replace_file
from testkit.rehearsal.production import Production
from testkit.rehearsal.steps.step import steps, steps_for_each

TLS_RELOADED: Final = "reloaded the TLS certificates"
TOKENS_RELOADED: Final = "reloaded the tokens"


async def presents_certificate(node: Node, certificate: str) -> bool:
    """Return whether a node presents a certificate to new connections."""
    host, _, port = node.address().partition(":")
    actual = await asyncio.to_thread(ssl.get_server_certificate, (host, int(port)), timeout=10)
    return actual.split() == certificate.split()


async def renew_certificate(name: str, production: Production, rng: Random) -> None:
    """Replace the nodes' certificate in place."""
    service = production.quorum_services[name]
    async with service.expect_log(TLS_RELOADED, service.nodes):
        await service.issue_certificate()
    for node in service.nodes:
        certificate = (service.working_directory(node) / "node.crt").read_text()
        assert await presents_certificate(node, certificate), f"{node.id} has its old certificate"


async def replace_authority(name: str, production: Production, rng: Random) -> None:
    """Trust a second CA, switch to its certificate, and stop trusting the first CA."""
    service = production.quorum_services[name]

    async def trust(certificates: str) -> None:
        async with service.expect_log(TLS_RELOADED, service.nodes):
            replace_file(service.trust_file, certificates)
        await production.proxy.reload()

    new_authority = await service.authority.create()
    await trust(service.trust_file.read_text() + new_authority)
    await renew_certificate(name, production, rng)
    await trust(new_authority)
    # Open connections would hide a client or a peer that does not trust the new CA.
    await service.restart(await service.main_node())


async def replace_tokens(name: str, production: Production, rng: Random) -> None:
    """Replace the tokens of the operator, the application and Prometheus."""
    service = production.quorum_services[name]
    for user in TOKEN_RIGHTS:
        old_name, old_token = service.tokens[user]
        async with service.expect_log(TOKENS_RELOADED, service.nodes):
            await service.create_token(user)
        service.hand_out_token(user)
        async with service.expect_log(TOKENS_RELOADED, service.nodes):
            await service.run(f"{service.command} token revoke {old_name}")
        service.revoked_tokens[old_name] = old_token


async def replace_cluster_secret(name: str, production: Production, rng: Random) -> None:
    """Give every node the next cluster secret, and then remove the old one node by node."""
    service = production.quorum_services[name]
    secret = production.workspace.add_secret("a cluster secret", secrets.token_hex())
    async with service.expect_log("All peers have the next cluster secret", service.nodes):
        for node in service.nodes:
            replace_file(service.working_directory(node) / "cluster.secret.next", secret)
    service.cluster_secret = secret
    restarted_node = rng.choice(service.nodes)
    for node in service.nodes:
        async with service.expect_log("reloaded the cluster secrets", [node]):
            await service.run("mv cluster.secret.next cluster.secret", on=node)
        if node is restarted_node:  # Open connections would hide a handshake that fails.
            await service.restart(node)


async def replace_sqs_key(production: Production, rng: Random) -> None:
    """Replace Celery's access key. The manual requires a restart of the programs that use it."""
    queue, old_key = production.queue, production.queue.sqs_key
    async with queue.expect_log(TOKENS_RELOADED, queue.nodes):
        await queue.create_sqs_key()
    await production.store.set_secret("shop/sqs", queue.sqs_key)
    await production.application.deploy_sites()
    await production.application.deploy_workers()
    async with queue.expect_log(TOKENS_RELOADED, queue.nodes):
        await queue.run(f"message-queue token revoke {old_key['name']}")
    queue.revoked_sqs_keys.append(old_key)


async def rotate_signing_key(production: Production, rng: Random) -> None:
    """Rotate Django's `SECRET_KEY` with the three deployments of web-frameworks.md."""
    old = production.signing_key
    new = production.signing_key = production.workspace.add_secret(
        "a SECRET_KEY", secrets.token_hex()
    )
    for keys in ([old, new], [new, old], [new]):
        if old not in keys:
            await production.traffic.write_all("cache")  # This signs every session again.
        await production.store.set_secret("shop/signing-keys", keys)
        await production.application.deploy_sites()


async def renew_proxy_certificate(production: Production, rng: Random) -> None:
    """Give the proxy a new certificate."""
    await production.proxy.issue_certificate()
    await production.proxy.reload()


_SERVICES: Final = ("lock", "queue", "cache")
PROCEDURES: Final = [
    *steps_for_each(_SERVICES, renew_certificate, replace_authority, replace_tokens),
    *steps_for_each(_SERVICES, replace_cluster_secret),
    *steps("queue", replace_sqs_key),
    *steps("cache", rotate_signing_key),
    *steps("all", renew_proxy_certificate),
]
