"""Run the commands of kubernetes.md against a Kubernetes control plane, beside the example shop.

The tests share their installations and must run in order. They never use an existing cluster:

* `kubernetes/with_cluster.sh` provides a private one, and sets KUBERNETES_TESTS=stand-in.
* With KUBERNETES_TESTS=kind, the tests create a kind cluster and delete it afterward.

One rolling update has 30,000 locks, 300,000 messages, 360,000 cache keys and 100,000 secrets.
"""

import base64
import json
import os
from contextlib import closing

import pytest
import yaml

from deploy.tests.container_engine import Shell
from deploy.tests.kubernetes import shop_pod
from scripts.tests.manual_pages import shell_lines
from testkit.cluster import until_blocking
from testkit.releases import LAST_VERSION, released_file

CLUSTER = os.environ.get("KUBERNETES_TESTS")
pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.skipif(CLUSTER not in ("stand-in", "kind"), reason="requires KUBERNETES_TESTS"),
    pytest.mark.timeout(1800),
]

RELEASE = "-l app.kubernetes.io/instance=ds"
UPGRADE = "helm upgrade ds deploy/chart --reset-then-reuse-values"
COMMANDS = {
    "lock": "lock-manager",
    "queue": "message-queue",
    "cache": "mesi-cache",
    "store": "secure-store",
}


@pytest.fixture(scope="module")
def shell(tmp_path_factory, import_path):
    shell = Shell(tmp_path_factory.mktemp("kubernetes"), import_path)
    for name in ("CACHE", "CONFIG", "DATA"):
        shell.variables[f"HELM_{name}_HOME"] = str(shell.directory / "helm")
    if CLUSTER == "kind":
        shell.variables["KUBECONFIG"] = str(shell.directory / "kubeconfig")
        shell.variables["KIND_CLUSTER_NAME"] = shell.project
        nodes = [{"role": role} for role in ("control-plane", *["worker"] * 3)]
        config = {"kind": "Cluster", "apiVersion": "kind.x-k8s.io/v1alpha4", "nodes": nodes}
        (shell.directory / "kind.json").write_text(json.dumps(config))
        shell.run(f"kind create cluster --wait 5m --config {shell.directory / 'kind.json'}")
    try:
        shell.run("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
        yield shell
    finally:
        if CLUSTER == "kind":
            shell.run("kind delete cluster")


@pytest.fixture(scope="module")
def shop(shell):
    """Install the chart, and return the shop's pod with a little data in each service."""
    shell.run(*shell_lines("deploy/kubernetes.md", "Install"))
    shop_pod.build_image(shell)
    with closing(shop_pod.ShopPod(shell)) as shop:
        shop.send("store 0.01")
        yield shop


def get_objects(shell, kind):
    items = json.loads(shell.run(f"kubectl get {kind} {RELEASE} -o json"))["items"]
    return {item["metadata"]["name"]: item for item in items}


def get_pod_ids(shell):
    return {name: pod["metadata"]["uid"] for name, pod in get_objects(shell, "pods").items()}


def get_secrets(shell):
    return {name: secret["data"] for name, secret in get_objects(shell, "secrets").items()}


def wait_for_pods(shell, replaced=()):
    """Wait until all pods are ready, and none of them has an ID in `replaced`."""

    def are_ready():
        count = sum(x["spec"]["replicas"] for x in get_objects(shell, "statefulsets").values())
        pods = get_objects(shell, "pods").values()
        return len(pods) == count and all(
            pod["metadata"]["uid"] not in replaced
            and "deletionTimestamp" not in pod["metadata"]
            and any(
                (condition["type"], condition["status"]) == ("Ready", "True")
                for condition in pod["status"].get("conditions", ())
            )
            for pod in pods
        )

    until_blocking(are_ready, "all pods to be ready", timeout_s=900, poll_s=2)


def delete_pods(shell, command, timeout_s=900):
    """Run a `kubectl delete pod` command, and wait until the deleted pods are gone.

    If kubectl waits for several pods itself, it can mistake a replacement for a deleted pod and
    hang (https://github.com/kubernetes/kubernetes/issues/135562).
    """

    def are_gone():
        pods = get_objects(shell, "pods").values()
        return all("deletionTimestamp" not in pod["metadata"] for pod in pods)

    shell.run(f"{command} --wait=false")
    until_blocking(are_gone, "the deleted pods to stop", timeout_s=timeout_s, poll_s=1)


def wait_for_no_pods(shell):
    """Wait until all pods have stopped, which must not take the hook's whole timeout."""
    until_blocking(
        lambda: not get_objects(shell, "pods"), "all pods to stop", timeout_s=180, poll_s=1
    )


def create_secret(shell, name, data):
    manifest = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data}
    (shell.directory / "secret.json").write_text(json.dumps(manifest))
    shell.run("kubectl create -f secret.json")


def get_members(shell, service):
    output = shell.run(f"kubectl exec ds-{service}-0 -- {COMMANDS[service]} members list --json")
    return sorted(json.loads(line)["id"] for line in output.splitlines())


def require_refusal(shell, command, message):
    result = shell.attempt(command)
    assert result.returncode != 0, command
    assert message in result.stderr


def restart_all_pods_in_turn(shell):
    old_pods = get_pod_ids(shell).values()
    shell.run(f"kubectl rollout restart statefulset {RELEASE}")
    wait_for_pods(shell, replaced=old_pods)


def test_installation_is_secure_and_healthy(shell, shop):
    secrets = get_secrets(shell)
    tokens = [
        base64.b64decode(data[name])
        for data in secrets.values()
        for name in data
        if name.endswith(".token")
    ]
    assert len(set(tokens)) == 12
    for service, command in COMMANDS.items():
        subcommand = f"kubectl exec -i ds-{service}-0 -- {command} members list --token_file"
        for token in ("token-admin-123", "token-user-ABC"):
            require_refusal(shell, f"echo {token} | {subcommand} /dev/stdin", "token")
    with shop.undisturbed():
        for pod in get_pod_ids(shell).keys() - {"ds-witness-0"}:
            command = f"kubectl exec {pod} -- {COMMANDS[pod.split('-')[1]]} status"
            until_blocking(
                lambda command=command: "warning" not in shell.run(command),
                f"the warnings of {pod} to end",
                timeout_s=120,
            )


def test_budget_allows_one_eviction_among_store_and_witness(shell, shop):
    def evict(pod):
        body = json.dumps(
            {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        )
        path = f"/api/v1/namespaces/default/pods/{pod}/eviction"
        return f"echo '{body}' | kubectl create --raw {path} -f -"

    witness = get_pod_ids(shell)["ds-witness-0"]
    with shop.undisturbed():
        shell.run(evict("ds-witness-0"))
        require_refusal(shell, evict("ds-store-0"), "disruption budget")
        wait_for_pods(shell, replaced=[witness])


def test_plain_drain_evicts_the_pods(shell, shop):
    shop_node = shell.run("kubectl get pod shop -o jsonpath={.spec.nodeName}")
    pods = get_objects(shell, "pods").values()
    nodes = {pod["spec"]["nodeName"] for pod in pods} - {shop_node}
    if not nodes:
        pytest.skip("requires several nodes")
    node = min(nodes)
    evicted = [pod["metadata"]["uid"] for pod in pods if pod["spec"]["nodeName"] == node]
    with shop.undisturbed():
        shell.run(f"kubectl drain {node} --timeout=5m", f"kubectl uncordon {node}")
        wait_for_pods(shell, replaced=evicted)


def test_changes_that_would_split_a_service_are_refused(shell, shop):
    secrets, pods = get_secrets(shell), get_pod_ids(shell)
    for setting, message in (
        ("queue.existingTlsSecret=ds-lock-tls", "--set queue.enabled=false"),
        ("queue.existingTlsSecret=misspelled", "does not exist"),
        ("lock.existingCredentialsSecret=ds-queue-credentials", "Copy cluster.secret"),
        ("store.existingCredentialsSecret=ds-queue-credentials", "Copy master.key"),
        (
            "store.existingTlsSecret=ds-store-tls,store.witness.existingTlsSecret=ds-lock-tls",
            "--set store.enabled=false",
        ),
        ("clusterDomain=example.org", "keep the old value"),
    ):
        require_refusal(shell, f"{UPGRADE} --set {setting}", message)
    assert get_pod_ids(shell) == pods

    settings = []
    for name, data in secrets.items():
        _, component, kind = name.split("-")
        create_secret(shell, f"copy-of-{name}", data)
        key = component.replace("witness", "store.witness")
        settings.append(f"{key}.existing{kind.title()}Secret=copy-of-{name}")
    shell.run(f"{UPGRADE} --dry-run=server --set {','.join(settings)}")


def test_upgrade_keeps_the_secrets(shell, shop):
    secrets, pods = get_secrets(shell), get_pod_ids(shell)
    with shop.undisturbed():
        shell.run(*shell_lines("deploy/kubernetes.md", "Upgrade or change a setting"))
    changed = {name for name, _ in pods.items() - get_pod_ids(shell).items()}
    assert changed == {"ds-lock-0", "ds-lock-1", "ds-lock-2"}
    assert get_secrets(shell) == secrets


def test_rolling_update_of_everything(shell, shop):
    with shop.undisturbed():
        restart_all_pods_in_turn(shell)


def test_upgrade_to_a_missing_image_is_rolled_back(shell, shop):
    def is_blocked():
        table = shell.run(
            "kubectl get pods ds-lock-2 ds-queue-2 ds-cache-2 ds-witness-0 --ignore-not-found"
        )
        log = shell.run("kubectl logs ds-store-1")
        return table.count("ErrImageNeverPull") == 4 and log.count("is not safe to stop") >= 5

    with shop.undisturbed():
        shell.run(f"{UPGRADE} --set image.tag=missing")
        until_blocking(is_blocked, "the rollout to stall", timeout_s=300, poll_s=2)
        shell.run("helm rollback ds --wait --timeout 10m")
        wait_for_pods(shell)


def test_deleted_pods_return(shell, shop):
    names = [f"ds-{service}-1" for service in COMMANDS]
    pods = get_pod_ids(shell)
    with shop.undisturbed():
        delete_pods(shell, f"kubectl delete pod {' '.join(names)}")
        wait_for_pods(shell, replaced=[pods[name] for name in names])


def test_adding_nodes_restarts_none(shell, shop):
    pods = get_pod_ids(shell)
    with shop.undisturbed():
        shell.run(*shell_lines("deploy/kubernetes.md", "Add nodes"))
    for service in ("lock", "queue", "cache"):
        assert get_members(shell, service) == [f"ds-{service}-{number}" for number in range(5)]
    assert pods.items() < get_pod_ids(shell).items()


@pytest.mark.parametrize(
    "names",
    [
        ("lock-0", "queue-0", "cache-0", "store-0"),
        ("lock-3", "queue-3", "cache-3", "witness-0"),
    ],
    ids=["founders", "newcomers"],
)
def test_replaced_volumes_are_filled(shell, shop, names):
    delete_claim, delete_pod, set_anchors_aside, remove_lost = shell_lines(
        "deploy/kubernetes.md", "Replace a volume"
    )
    claims, pods = get_objects(shell, "pvc"), get_pod_ids(shell)
    with shop.undisturbed():
        shell.run(delete_claim.replace("data-ds-queue-1", " ".join(f"data-ds-{x}" for x in names)))
        delete_pods(shell, delete_pod.replace("ds-queue-1", " ".join(f"ds-{x}" for x in names)))
        shell.run(remove_lost if "cache-3" in names else set_anchors_aside)
        wait_for_pods(shell, replaced=[pods[f"ds-{name}"] for name in names])
    for name, claim in get_objects(shell, "pvc").items():
        is_new = claim["metadata"]["uid"] != claims[name]["metadata"]["uid"]
        assert is_new == (name.removeprefix("data-ds-") in names)


def test_plain_reduction_is_refused(shell, shop):
    pods = get_pod_ids(shell)
    for command in (
        f"{UPGRADE} --set queue.replicas=3",
        "helm upgrade ds deploy/chart --reset-values",
        "kubectl scale statefulset/ds-cache --replicas=4",
        """kubectl patch statefulset/ds-lock -p '{"spec": {"replicas": 3}}'""",
    ):
        require_refusal(shell, command, "Remove nodes")
    wait_for_pods(shell)
    assert get_pod_ids(shell) == pods


def test_complete_restart_loses_nothing(shell, shop):
    pods = get_pod_ids(shell).values()
    delete_pods(shell, f"kubectl delete pod --now {RELEASE}")
    wait_for_pods(shell, replaced=pods)
    shop.send("verify")


def test_pods_of_a_cluster_without_a_majority_stop(shell, shop):
    """The last pods are never safe to stop, which must not delay them for the whole timeout."""
    shell.run("kubectl cordon -l kubernetes.io/os=linux")
    delete_pods(shell, "kubectl delete pod --now ds-lock-0 ds-lock-1 ds-lock-2")
    delete_pods(shell, "kubectl delete pod ds-lock-3 ds-lock-4", timeout_s=180)
    shell.run("kubectl uncordon -l kubernetes.io/os=linux")
    wait_for_pods(shell)
    shop.send("verify")


def test_removing_nodes(shell, shop):
    lines = shell_lines("deploy/kubernetes.md", "Remove nodes")
    with shop.undisturbed():
        for service in ("lock", "queue", "cache"):
            script = "\n".join(lines).replace("message-queue", COMMANDS[service])
            if service == "cache":
                option = "--cluster_secret_file /credentials/cluster.secret"
                script = script.replace("remove", f"remove {option}")
            shell.run(script.replace("queue.", f"{service}.").replace("ds-queue", f"ds-{service}"))
            assert get_members(shell, service) == [f"ds-{service}-{number}" for number in range(3)]


def test_reinstall_reuses_volumes_and_secrets(shell, shop):
    uninstall, _ = shell_lines("deploy/kubernetes.md", "Uninstall")
    secrets = get_secrets(shell)
    shell.run(uninstall, f"kubectl wait pod --for=delete --timeout=5m {RELEASE}")

    for name, message in (
        ("ds-store-credentials", "a new master key cannot decrypt"),
        ("ds-store-tls", "the same authority"),
        ("ds-witness-tls", "the same authority"),
    ):
        shell.run(f"kubectl get secret {name} -o yaml > copy.yaml", "kubectl delete -f copy.yaml")
        require_refusal(shell, "helm install ds deploy/chart", message)
        shell.run("kubectl create -f copy.yaml")
    require_refusal(
        shell, "helm install ds deploy/chart --set clusterDomain=cluster.loc", "does not cover"
    )

    shell.run("helm install ds deploy/chart --wait --set renderSecrets=true")
    assert get_secrets(shell) == secrets
    shop_pod.wait_for_dns(shell)
    shop.send("verify")


def test_restore_into_a_new_installation(shell, shop):
    listings = (
        "kubectl exec ds-lock-0 -- lock-manager locks --json | grep -c preload-",
        "kubectl exec ds-queue-0 -- message-queue backup - | grep -c 'value [0-9]*, version'",
        "kubectl exec ds-store-1 -- secure-store get site/password",
    )
    expected = shell.run(*listings)
    shell.run(*shell_lines("deploy/kubernetes.md", "Back up"))
    shell.run(*shell_lines("deploy/kubernetes.md", "Uninstall"))
    assert get_objects(shell, "pvc,secrets") == {}
    shell.run(*shell_lines("deploy/kubernetes.md", "Restore"))
    assert shell.run(*listings) == expected
    shell.run(*shell_lines("deploy/kubernetes.md", "Back up"))
    require_refusal(shell, "helm upgrade ds deploy/chart --reset-values", "store.dataDirectory")


def test_rendered_manifests_and_rolling_update_with_much_data(shell, shop):
    shell.run(*shell_lines("deploy/kubernetes.md", "Uninstall"))
    shell.run(
        *shell_lines("deploy/kubernetes.md", "Use Argo CD or `helm template`"),
        "helm template ds deploy/chart | kubectl apply -f -",
    )
    wait_for_pods(shell)
    with closing(shop_pod.ShopPod(shell)) as new_shop:
        new_shop.send("store 1")
        with new_shop.undisturbed():
            restart_all_pods_in_turn(shell)
    for pod in get_objects(shell, "pods").values():
        assert pod["status"]["containerStatuses"][0]["restartCount"] == 0


def test_scaling_to_zero_stops_all_pods(shell, shop):
    shell.run(f"kubectl scale statefulset {RELEASE} --replicas=0")
    wait_for_no_pods(shell)


def test_running_pods_return_to_the_last_released_chart(shell, shop):
    """Both charts use the current images. test_rolling_rollback.py changes the nodes' release."""
    shell.run(
        "kubectl create namespace rollback",
        "kubectl config set-context --current --namespace rollback",
        f"helm install ds {released_file(LAST_VERSION, 'deploy/chart')} --wait --timeout 10m",
    )
    services = get_objects(shell, "services").keys()
    # The label makes the pods restart even if the chart has not changed.
    shell.run(f"{UPGRADE} --set podLabels.revision=second --wait --timeout 30m")
    shell.run("kubectl exec ds-store-0 -- secure-store set site/password kept-secret")
    pods = get_pod_ids(shell)
    shell.run(*shell_lines("deploy/kubernetes.md", "Roll back"))
    wait_for_pods(shell, replaced=pods.values())
    assert get_objects(shell, "services").keys() == services
    assert "kept-secret" in shell.run("kubectl exec ds-store-1 -- secure-store get site/password")
    shell.run(*shell_lines("deploy/kubernetes.md", "Uninstall"))
    wait_for_no_pods(shell)


def test_upgrade_is_refused_while_pods_share_a_machine(shell):
    machine = shell.run("kubectl get nodes -o 'jsonpath={.items[-1].metadata.name}'")
    shell.run(
        "kubectl create namespace crowded",
        "kubectl config set-context --current --namespace crowded",
        f"helm install ds {released_file(LAST_VERSION, 'deploy/chart')} --set image.tag=missing "
        rf"--set 'nodeSelector.kubernetes\.io/hostname={machine}' --set antiAffinity=preferred",
    )
    until_blocking(
        lambda: shell.run("kubectl get pods -o wide").count(machine) == 12,
        "all pods to be scheduled",
        timeout_s=120,
        poll_s=1,
    )
    require_refusal(shell, f"{UPGRADE} --set antiAffinity=required", "--set antiAffinity=preferred")
    shell.run(UPGRADE, *shell_lines("deploy/kubernetes.md", "Uninstall"))
    wait_for_no_pods(shell)


def test_correction_reaches_services_that_are_down(shell, shop):
    """Install the last released chart with a mistake, in a namespace for the remaining tests."""
    old_chart = released_file(LAST_VERSION, "deploy/chart")
    new_values = (
        "serviceAccount.create=true,networkPolicy.enabled=true,queue.service.type=NodePort,"
        "lock.resources.limits.memory=1.5Gi,lock.extraEnv[0].name=TZ,lock.extraEnv[0].value=UTC"
    )
    upgrade = f"helm upgrade ds deploy/chart --reuse-values --set '{new_values}'"
    shell.run(
        "kubectl create namespace second",
        "kubectl label namespace second pod-security.kubernetes.io/enforce=restricted",
        "kubectl config set-context --current --namespace second",
        f"helm install ds {old_chart} --set image.tag=missing",
        upgrade,
        "helm rollback ds",
    )
    assert "ds-nodes" not in shell.run("kubectl get statefulsets -o yaml")
    until_blocking(
        lambda: shell.run("kubectl get pods").count("ErrImageNeverPull") == 12,
        "all pods to fail",
        timeout_s=300,
        poll_s=1,
    )
    notes = shell.run(f"{upgrade} --set image.tag=local")
    command = shell_lines("deploy/kubernetes.md", "Apply a correction while a service is down")
    assert " ".join(command).split() == notes.replace("-n second", "").split("ready:")[-1].split()
    shell.run(*command)
    wait_for_pods(shell)
    assert shell.run("kubectl exec ds-lock-0 -- printenv TZ") == "UTC"


def test_stopped_service_adopts_other_secrets(shell, shop):
    manifests = shell.run(
        "helm template ds deploy/chart --set renderSecrets=true --show-only templates/secrets.yaml"
    )
    secrets = {item["metadata"]["name"]: item["data"] for item in yaml.safe_load_all(manifests)}
    for kind in ("tls", "credentials"):
        create_secret(shell, f"own-{kind}", secrets[f"ds-queue-{kind}"])
    shell.run("kubectl exec ds-queue-0 -- message-queue send orders kept-message")
    shell.run(*shell_lines("deploy/kubernetes.md", "Change the Secrets of a running service"))
    assert "kept-message" in shell.run("kubectl exec ds-queue-2 -- message-queue backup -")


def test_only_a_signal_ends_the_wait_of_a_terminating_pod(shell, shop):
    def count_checks():
        return shell.run("kubectl logs ds-store-1").count("is not safe to stop")

    shell.run("kubectl cordon -l kubernetes.io/os=linux")
    delete_pods(shell, "kubectl delete pod --now ds-store-0")
    shell.run("kubectl delete pod ds-store-1 --wait=false")
    until_blocking(count_checks, "the hook to wait", timeout_s=120, poll_s=1)
    shell.run("kubectl delete pod ds-store-1 --wait=false --now")
    target = count_checks() + 3
    until_blocking(lambda: count_checks() >= target, "more checks", timeout_s=120, poll_s=1)

    pod = get_pod_ids(shell)["ds-store-1"]
    shell.run(*shell_lines("deploy/kubernetes.md", "Stop a pod that keeps terminating"))
    shell.run("kubectl uncordon -l kubernetes.io/os=linux")
    wait_for_pods(shell, replaced=[pod])


def test_deleting_the_namespace_stops_all_pods(shell, shop):
    shell.run("kubectl delete namespace second --wait=false")
    wait_for_no_pods(shell)
