"""The check that revoked credentials work on no node."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from testkit.cluster import Outcome, Reply, until
from testkit.rehearsal.deployment.node import Node
from testkit.rehearsal.deployment.queue import QueueService
from testkit.rehearsal.deployment.service import Service
from testkit.rehearsal.deployment.store import StoreService

# The store limits the rate of invalid credentials from the address that the application shares.
MAX_CREDENTIALS: Final = 5


def require_status(outcome: Outcome, status: int, description: str) -> None:
    """Require exactly this status, because an outage would not prove that access has ended."""
    actual = outcome.status if isinstance(outcome, Reply) else outcome
    assert actual == status, f"{description} got {actual} instead of {status}"


async def check(service: Service) -> None:
    """Try the most recently revoked credentials of each kind on every node."""
    for node in service.nodes:
        place = f"on {service.name} node {node.id}"
        for name, token in list(service.revoked_tokens.items())[-MAX_CREDENTIALS:]:
            headers = {"Authorization": f"Bearer {token}"}
            reply = await _send_unthrottled(
                partial(service.request, node, "GET", "/status", None, headers)
            )
            require_status(reply, 401, f"the revoked token {name} {place}")
        if isinstance(service, QueueService):
            # The current key shows that the request is signed correctly.
            require_status(await _list_queues(node, service.sqs_key), 200, f"the SQS key {place}")
            for key in service.revoked_sqs_keys[-MAX_CREDENTIALS:]:
                require_status(await _list_queues(node, key), 403, f"a revoked SQS key {place}")
    if isinstance(service, StoreService):
        for credentials in service.revoked_secret_ids[-MAX_CREDENTIALS:]:
            body = {name: credentials[name] for name in ("role_id", "secret_id")}
            primary = await service.main_node()
            reply = await _send_unthrottled(
                partial(service.request, primary, "POST", "/login", body)
            )
            require_status(reply, 401, "a login with a destroyed secret ID")


async def _send_unthrottled(send: Callable[[], Awaitable[Outcome]]) -> Outcome:
    """Repeat a request until the store's rate limit no longer hides its result."""

    async def attempt() -> Outcome | None:
        outcome = await send()
        return None if isinstance(outcome, Reply) and outcome.status == 429 else outcome

    return await until(attempt, "the rate limit to end", poll_s=1)


async def _list_queues(node: Node, key: dict[str, str]) -> Outcome:
    headers = {"X-Amz-Target": "AmazonSQS.ListQueues", "Content-Type": "application/x-amz-json-1.0"}
    request = AWSRequest("POST", f"{node.url}/", headers, b"{}")
    SigV4Auth(Credentials(key["access_key"], key["secret_key"]), "sqs", "us-east-1").add_auth(
        request
    )
    async with node.machines.cluster.client(node.machine) as client:
        return await client.request("POST", "/", body=b"{}", headers=dict(request.headers))
