"""The pod in which the example shop runs, as the tests see it."""

import json
import shutil
import subprocess
from contextlib import contextmanager
from pathlib import Path

import yaml

from deploy.tests.installed import ROOT
from scripts.tests.manual_pages import code_blocks
from testkit.cluster import until_blocking

HERE = Path(__file__).parent
IMAGE = "localhost/shop-test:local"
# Each service's name in the chart, its name in `preload.py`, and the prefix of its variables.
SERVICES = (
    ("lock", "lock", "LOCK_MANAGER"),
    ("queue", "queue", "MESSAGE_QUEUE"),
    ("cache", "cache", "MESI_CACHE"),
    ("store", "secure", "SECURE_STORE"),
)


def build_image(shell):
    context = shell.directory / "shop"
    shutil.copytree(ROOT / "recipes/shop", context)
    for file in (HERE / "Containerfile", HERE / "shop_driver.py", ROOT / "testkit/preload.py"):
        shutil.copy(file, context)
    shell.run(
        f"docker build -t {IMAGE} -f shop/Containerfile shop", f"kind load docker-image {IMAGE}"
    )


def wait_for_dns(shell):
    """Wait until the shop's pod resolves each Service to its current address.

    The cluster's DNS server caches answers for 30 s. After a reinstall, it can therefore report
    that a Service does not exist, or return its old address, although all pods are ready.
    """
    for service, _, _ in SERVICES:
        manifest = json.loads(shell.run(f"kubectl get service ds-{service} -o json"))
        address = manifest["spec"]["clusterIP"]
        lookup = f"kubectl exec shop -- getent ahostsv4 ds-{service}"
        until_blocking(
            lambda address=address, lookup=lookup: address in shell.attempt(lookup).stdout.split(),
            f"ds-{service} to resolve to {address}",
            timeout_s=120,
            poll_s=1,
        )


def create_manifest():
    """Return a pod that connects to each service as the manual shows, and has the admin tokens."""
    (example,) = (
        block.text for block in code_blocks("deploy/kubernetes.md") if block.language == "yaml"
    )
    variables = [{"name": "SHOP_DATABASE", "value": "/data/shop.db"}]
    mounts = [{"name": "admin", "mountPath": "/admin"}]
    volumes, tokens = [], []
    for service, name, prefix in SERVICES:
        text = example.replace("ds-queue", f"ds-{service}").replace("MESSAGE_QUEUE", prefix)
        spec = yaml.safe_load(text)
        variables += spec["containers"][0]["env"]
        mounts += spec["containers"][0]["volumeMounts"]
        volumes += spec["volumes"]
        items = [{"key": "admin.token", "path": name}]
        tokens.append({"secret": {"name": f"ds-{service}-credentials", "items": items}})
    container = {
        "name": "shop",
        "image": IMAGE,
        "imagePullPolicy": "Never",
        "env": variables,
        "volumeMounts": mounts,
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "shop"},
        "spec": {
            "automountServiceAccountToken": False,
            "enableServiceLinks": False,
            "terminationGracePeriodSeconds": 1,
            "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [container],
            "volumes": [*volumes, {"name": "admin", "projected": {"sources": tokens}}],
        },
    }


class ShopPod:
    """A running `shop_driver.py`, in a new pod."""

    def __init__(self, shell):
        (shell.directory / "shop.json").write_text(json.dumps(create_manifest()))
        shell.run(
            "kubectl delete pod shop --ignore-not-found",
            "kubectl create -f shop.json",
            "kubectl wait pod/shop --for=condition=Ready --timeout=5m",
        )
        wait_for_dns(shell)
        self._process = subprocess.Popen(
            ["kubectl", "exec", "-i", "shop", "--", "python", "shop_driver.py"],
            env=shell.variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def send(self, command):
        print(command, file=self._process.stdin, flush=True)
        response = self._process.stdout.readline()
        assert response, f"`{command}` has failed. Its traceback is in the captured stderr."
        return json.loads(response)

    @contextmanager
    def undisturbed(self):
        """Require that no call of the shop fails during the block, and that no data is lost."""
        self.send("open")
        try:
            yield
        finally:
            report = self.send("close")
            print(report)
        assert report["failures"] == [], report
        assert report["orders"] > 0
        assert report["fresh_reads"] > 0
        self.send("verify")

    def close(self):
        self._process.kill()
        self._process.communicate()
