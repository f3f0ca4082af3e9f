"""A stand-in for the kubelets of five nodes, which runs their pods with one Docker Engine.

with_cluster.sh starts this program. A pod that needs a missing feature stays pending with the
reason UnsupportedByStandIn. Any unexpected error ends the program.

These are the main differences from a real cluster:

* All nodes share one network, one kube-proxy and one set of images. Volumes belong to no node.
* CPU limits and the sizes of volumes are not enforced, and every volume is a plain directory.
* A container restarts within 5 s, and a changed Secret reaches its volumes immediately.
* Probes have no jitter and follow no redirects. The stand-in creates no Events.
"""

import asyncio
import ipaddress
import logging
import os
import ssl
import sys
from datetime import UTC, datetime
from pathlib import Path

import aiohttp
from api_client import ApiClient
from pod_volumes import provision_volumes
from pod_worker import PodWorker, timestamp

NODE_COUNT = 5
NODE_CAPACITY = {"cpu": "64", "memory": "256Gi", "ephemeral-storage": "1Ti", "pods": "110"}
LEASE_RENEWAL_S = 10
LEASES_PATH = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"


async def run_node(api, name):
    """Register a node, and renew its lease so that the controller manager keeps it Ready."""
    labels = {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux"}
    times = {"lastHeartbeatTime": timestamp(), "lastTransitionTime": timestamp()}
    status = {
        "capacity": NODE_CAPACITY,
        "addresses": [{"type": "InternalIP", "address": os.environ["NODE_ADDRESS"]}],
        "conditions": [{"type": "Ready", "status": "True", **times}],
    }
    node = {"metadata": {"name": name, "labels": labels}, "status": status}
    await api.request("POST", "/api/v1/nodes", node)
    await api.request("POST", LEASES_PATH, {"metadata": {"name": name}})
    while True:
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        await api.request("PATCH", f"{LEASES_PATH}/{name}", {"spec": {"renewTime": now}})
        await asyncio.sleep(LEASE_RENEWAL_S)


async def run_pods(api, group, workers, root):
    addresses = ipaddress.ip_network(os.environ["POD_RANGE"]).hosts()
    next(addresses)  # The first address is the gateway's.
    async for event, pod in api.watch("pods"):
        if "nodeName" not in pod["spec"]:
            continue
        uid = pod["metadata"]["uid"]
        if uid not in workers:
            workers[uid] = PodWorker(api, pod, str(next(addresses)), root)
            group.create_task(workers[uid].run())
        workers[uid].pod = pod
        if event == "DELETED" or "deletionTimestamp" in pod["metadata"]:
            workers[uid].deleted.set()
        if event == "DELETED":
            del workers[uid]


async def announce_changed_secrets(api, workers):
    async for _, source in api.watch("secrets"):
        for worker in workers.values():
            if worker.namespace == source["metadata"]["namespace"]:
                worker.sources_changed.set()


async def main(state):
    context = ssl.create_default_context(cafile=state / "server.crt")
    session = aiohttp.ClientSession(
        os.environ["API_URL"],
        headers={"Authorization": f"Bearer {os.environ['API_TOKEN']}"},
        connector=aiohttp.TCPConnector(ssl=context),
        timeout=aiohttp.ClientTimeout(total=None),
        read_bufsize=2**22,  # A watch sends each object on one line, and Helm's Secrets are large.
    )
    api, workers = ApiClient(session), {}
    async with session, asyncio.TaskGroup() as group:
        for number in range(1, NODE_COUNT + 1):
            group.create_task(run_node(api, f"node-{number}"))
        group.create_task(announce_changed_secrets(api, workers))
        group.create_task(provision_volumes(api, state / "volumes"))
        await run_pods(api, group, workers, state / "pods")


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    asyncio.run(main(Path(sys.argv[1])))
