"""Lint and render the Helm chart. test_kubernetes.py installs it."""

import base64
import json
import os
import shutil
import subprocess
from importlib import import_module

import pytest
import yaml

from deploy.tests.installed import ROOT
from testkit.releases import released_file

pytestmark = [
    pytest.mark.full,
    pytest.mark.skipif(shutil.which("helm") is None, reason="requires helm"),
]

CHART = ROOT / "deploy/chart"
PACKAGES = {"lock": "lock_manager", "queue": "message_queue", "cache": "mesi_cache"}
MIB = 2**20


def run_template(*settings, release="ds", chart=CHART):
    arguments = [f"--set={setting}" for setting in settings]
    command = ["helm", "template", release, chart, "--kube-version=1.30.0", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def render(*settings, kind):
    """Return the objects of one kind, by name."""
    result = run_template(*settings)
    assert result.returncode == 0, result.stderr
    objects = filter(None, yaml.load_all(result.stdout, yaml.CSafeLoader))
    return {item["metadata"]["name"]: item for item in objects if item["kind"] == kind}


def render_pods(*settings):
    stateful_sets = render(*settings, kind="StatefulSet")
    return {name: item["spec"]["template"]["spec"] for name, item in stateful_sets.items()}


@pytest.fixture(scope="module")
def secrets():
    return render("renderSecrets=true", kind="Secret")


@pytest.fixture
def parse_arguments(secrets, tmp_path):
    """Return a function that passes a pod's arguments and Secrets to its service's own parser."""

    def parse(service, ordinal, *settings):
        arguments = render_pods(*settings)[f"ds-{service}"]["containers"][0]["args"]
        for directory in ("tls", "credentials"):
            for name, content in secrets[f"ds-{service}-{directory}"]["data"].items():
                (tmp_path / name).write_bytes(base64.b64decode(content))
            arguments = [text.replace(f"=/{directory}", f"={tmp_path}") for text in arguments]
        arguments = [text.replace("$(POD_NAME)", f"ds-{service}-{ordinal}") for text in arguments]
        return import_module(f"{PACKAGES[service]}.config").parse(arguments[1:], {})

    return parse


def test_lint_passes():
    command = ["helm", "lint", "--strict", "--kube-version=1.30.0", CHART]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize("service", PACKAGES)
def test_one_template_serves_founders_and_newcomers(service, parse_arguments):
    assert render_pods(f"{service}.replicas=5") == render_pods()
    assert not parse_arguments(service, 2).join
    assert len(parse_arguments(service, 3).join) == 3


def test_limits_follow_the_pod(parse_arguments):
    assert (
        parse_arguments("queue", 0, "queue.resources.limits.memory=4Gi").memory_bytes == 512 * MIB
    )
    small_disk = parse_arguments("cache", 0, "cache.storage=800Mi")
    assert (small_disk.store_bytes, small_disk.capacity_bytes) == (100 * MIB, 256 * MIB)
    little_memory = parse_arguments("cache", 0, "cache.resources.limits.memory=1000Mi")
    assert (little_memory.store_bytes, little_memory.capacity_bytes) == (100 * MIB, 125 * MIB)


def test_sizes_may_have_a_fraction(parse_arguments):
    settings = "queue.resources.limits.memory=1.5Gi,queue.resources.requests.memory=1.25Gi"
    assert parse_arguments("queue", 0, settings).memory_bytes == 192 * MIB
    assert parse_arguments("cache", 0, "cache.storage=0.5Gi").store_bytes == 64 * MIB


def test_extra_arguments_override_derived_ones(parse_arguments):
    config = parse_arguments("cache", 0, "cache.extraArgs={--store_bytes=5000000}")
    assert config.store_bytes == 5_000_000


def test_only_enabled_services_are_rendered():
    assert render_pods().keys() == {"ds-lock", "ds-queue", "ds-cache", "ds-store", "ds-witness"}
    for kind in ("StatefulSet", "Service", "PodDisruptionBudget", "Secret"):
        names = render("store.enabled=false,queue.enabled=false,renderSecrets=true", kind=kind)
        assert {name.split("-")[1] for name in names} == {"lock", "cache"}


@pytest.mark.parametrize(
    ("settings", "image", "policy"),
    [
        ((), "localhost/lock-manager:local", "Never"),
        (
            ("image.registry=registry.example.com/team", "image.tag=0.7.0"),
            "registry.example.com/team/lock-manager:0.7.0",
            "IfNotPresent",
        ),
    ],
)
def test_images_are_pulled_only_from_a_named_registry(settings, image, policy):
    (container,) = render_pods(*settings)["ds-lock"]["containers"]
    assert (container["image"], container["imagePullPolicy"]) == (image, policy)


def test_secrets_are_rendered_only_on_request(secrets):
    assert render(kind="Secret") == {}
    assert len(secrets) == 9
    for name, secret in render("renderSecrets=true", kind="Secret").items():
        assert not secret["data"].items() & secrets[name]["data"].items()


def test_existing_secrets_replace_the_generated_ones():
    settings = (
        "renderSecrets=true",
        "store.existingCredentialsSecret=own,store.existingTlsSecret=own-tls",
        "store.witness.existingTlsSecret=own-witness",
    )
    assert not [x for x in render(*settings, kind="Secret") if "store" in x or "witness" in x]
    pods = render_pods(*settings)
    for name, expected in (("ds-store", ["own-tls", "own"]), ("ds-witness", ["own-witness"])):
        volumes = pods[name]["volumes"]
        assert [x["secret"]["secretName"] for x in volumes if "secret" in x] == expected


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("lock.replica=5", "replica"),
        ("lock.replicas=1", "replicas"),
        ("store.replicas=3", "replicas"),
        ("queue.storage=10GB", "storage"),
        ("queue.resources.limits.memory=512Mi", "at least 1Gi"),
        ("lock.resources.requests.memory=4Gi", "Raise the limit"),
        ("lock.resources.requests.memory=1.5Gi", "Raise the limit"),
        ("queue.resources.limits.memory=0.9Gi", "at least 1Gi"),
        ("lock.resources.requests.memroy=1Gi", "memroy"),
        ("store.witness.resources.limits.cpus=1", "cpus"),
        ("lock.storage=0Gi", "at least 256Mi"),
        ("queue.service.type=Nodeport", "type"),
        ("queue.extraEnv[0].value=1", "name"),
        ("queue.extraVolumes[0].name=data", "Choose another name"),
        # Kubernetes would drop the misspelled key, and the empty selector would match all pods.
        ("networkPolicy.clients[0].podSelector.app=shop", "app"),
        ("cache.storage=1Mi", "at least 256Mi"),
        ("cache.resources.limits=null", "limits"),
        ("cache.extraArgs={capacity=5}", "extraArgs"),
        ("cache.replicas=5,cache.shrinkTo=3", "Set shrinkTo to 0"),
        ("image.registry=", "registry"),
        ("image.registry=team", "registry"),  # This would name an account on Docker Hub.
        ("antiAffinity=hard", "antiAffinity"),
        ("store.existingTlsSecret=own", "store.witness.existingTlsSecret"),
    ],
)
def test_wrong_values_are_rejected(setting, message):
    result = run_template(setting)
    assert result.returncode != 0
    assert message in result.stderr


def test_pods_of_a_service_never_share_a_machine():
    for pod in render_pods().values():
        (rule,) = pod["affinity"]["podAntiAffinity"][
            "requiredDuringSchedulingIgnoredDuringExecution"
        ]
        assert rule["topologyKey"] == "kubernetes.io/hostname"


def test_optional_values_may_be_null():
    assert render_pods("nodeSelector=null,tolerations=null,podLabels=null") == render_pods()


def test_values_of_the_first_release_are_sufficient(tmp_path):
    """`helm upgrade --reuse-values` replaces the chart's defaults with the installed ones."""
    chart = shutil.copytree(CHART, tmp_path / "chart")
    shutil.copy(released_file("0.7.0", "deploy/chart/values.yaml"), chart)
    for settings in ((), ("networkPolicy.enabled=true", "serviceAccount.create=true")):
        result = run_template(*settings, chart=chart)
        assert result.returncode == 0, result.stderr
        assert result.stdout == run_template(*settings, "antiAffinity=preferred").stdout


@pytest.mark.parametrize(
    "setting",
    [
        "podSecurityContext.enabled=false",
        ",".join(f"podSecurityContext.{x}=null" for x in ("runAsUser", "runAsGroup", "fsGroup")),
    ],
)
def test_platform_can_assign_the_ids(setting):
    default, context = (render_pods(*x)["ds-lock"]["securityContext"] for x in ((), (setting,)))
    assert default.keys() - context.keys() == {"runAsUser", "runAsGroup", "fsGroup"}


@pytest.mark.parametrize(
    ("settings", "used", "created"),
    [
        ((), None, []),
        (("serviceAccount.create=true",), "ds-nodes", ["ds-nodes"]),
        (("serviceAccount.name=own",), "own", []),
        (("serviceAccount.create=true", "serviceAccount.name=own"), "own", ["own"]),
    ],
)
def test_service_account(settings, used, created):
    assert {pod.get("serviceAccountName") for pod in render_pods(*settings).values()} == {used}
    assert list(render(*settings, kind="ServiceAccount")) == created


@pytest.mark.parametrize(("key", "name"), [("queue", "ds-queue"), ("store.witness", "ds-witness")])
def test_extra_variables_and_volumes_reach_one_stateful_set(key, name):
    pods = render_pods(
        f"{key}.extraEnv[0].name=TZ,{key}.extraEnv[0].value=UTC",
        f"{key}.extraVolumes[0].name=tmp,{key}.extraVolumes[0].emptyDir.medium=Memory",
        f"{key}.extraVolumeMounts[0].name=tmp,{key}.extraVolumeMounts[0].mountPath=/tmp",
    )
    assert [x for x, pod in render_pods().items() if pod != pods[x]] == [name]
    (container,) = pods[name]["containers"]
    assert container["env"][-1] == {"name": "TZ", "value": "UTC"}
    assert pods[name]["volumes"][-1] == {"name": "tmp", "emptyDir": {"medium": "Memory"}}
    mounts = container["volumeMounts"]
    assert [x["name"] for x in mounts if x["mountPath"] == "/tmp"] == ["tmp"]  # noqa: S108


def test_service_type_applies_only_to_the_service_for_clients():
    services = render("lock.service.type=LoadBalancer,lock.service.annotations.a=b", kind="Service")
    changed = [name for name, item in render(kind="Service").items() if item != services[name]]
    assert changed == ["ds-lock"]
    assert services["ds-lock"]["spec"]["type"] == "LoadBalancer"
    assert "type" not in services["ds-queue"]["spec"]
    assert services["ds-lock"]["metadata"]["annotations"] == {"a": "b"}


@pytest.mark.parametrize(
    ("settings", "selector"),
    [
        ((), {}),
        (
            ("networkPolicy.clients[0].podSelector.matchLabels.app=shop",),
            {"matchLabels": {"app": "shop"}},
        ),
    ],
)
def test_network_policy_admits_peers_and_clients(settings, selector):
    assert render(*settings, kind="NetworkPolicy") == {}
    policies = render("networkPolicy.enabled=true", *settings, kind="NetworkPolicy")
    labels = {
        name: item["spec"]["template"]["metadata"]["labels"].items()
        for name, item in render(kind="StatefulSet").items()
    }

    def select(pod_selector):
        return {name for name in labels if pod_selector["matchLabels"].items() <= labels[name]}

    store = {"ds-store", "ds-witness"}
    for name in labels:
        spec = policies[name]["spec"]
        peers, *clients = spec["ingress"][0]["from"]
        assert select(spec["podSelector"]) == {name}
        assert select(peers["podSelector"]) == (store if name in store else {name})
        assert clients == ([] if name == "ds-witness" else [{"podSelector": selector}])


@pytest.mark.parametrize(
    ("missing", "start_s", "end_s", "is_peer_up", "duration_s"),
    [
        pytest.param("none", 0, 999, True, 105, id="rollout"),
        pytest.param("ds-store-ready.*", 10, 40, True, 105, id="cached negative answer"),
        pytest.param("ds-store-pods.*", 10, 40, True, 105, id="negative answer for the peers"),
        pytest.param("*", 0, 999, True, 105, id="DNS outage"),
        pytest.param("ds-store-ready.*", 0, 999, False, 105, id="rollout without the peer"),
        pytest.param("ds-store-ready.*", 0, 999, True, 37, id="all pods terminating"),
        pytest.param("ds-witness-*", 0, 999, False, 37, id="last pod terminating"),
        pytest.param("ds-*", 0, 999, True, 5, id="uninstall"),
    ],
)
def test_wait_of_a_node_that_is_never_safe_to_stop(
    tmp_path, missing, start_s, end_s, is_peer_up, duration_s
):
    """Run the preStop hook on a virtual clock, while the names in `missing` do not resolve."""
    peer_code = 0 if is_peer_up else 1
    programs = {
        "date": "cat clock",
        "sleep": "echo $(($(cat clock) + $1)) > clock",
        "getent": f"""case $2 in {missing})
            [ $(cat clock) -lt {start_s} ] || [ $(cat clock) -gt {end_s} ];; esac""",
        "secure-store": f"case $2 in --safe_to_stop) false;; --url) exit {peer_code};; esac",
    }
    for name, script in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "clock").write_text("0")
    (container,) = render_pods("safeToStopTimeoutSeconds=100")["ds-store"]["containers"]
    hook = container["lifecycle"]["preStop"]["exec"]["command"]
    command = [argument.replace("/proc/1/fd/1", "log") for argument in hook]
    variables = {"PATH": f"{tmp_path}{os.pathsep}{os.defpath}"}
    subprocess.run(command, cwd=tmp_path, env=variables, check=True)
    assert int((tmp_path / "clock").read_text()) == duration_s


def test_release_name_must_fit_into_host_names():
    assert "at most 40" in run_template(release="a" * 41).stderr


def test_alerts_are_a_current_copy():
    assert (CHART / "alerts.yml").read_text("utf-8") == (ROOT / "deploy/alerts.yml").read_text(
        "utf-8"
    ), "run: cp deploy/alerts.yml deploy/chart/"


@pytest.mark.skipif(shutil.which("promtool") is None, reason="requires promtool")
def test_rendered_alerts_pass_their_tests(tmp_path):
    assert render(kind="PrometheusRule") == {}
    (rule,) = render("prometheusRule.enabled=true", kind="PrometheusRule").values()
    assert "by (namespace, job)" in json.dumps(rule)
    (tmp_path / "alerts.yml").write_text(yaml.safe_dump(rule["spec"]))
    command = ["promtool", "test", "rules", shutil.copy(ROOT / "deploy/alerts_test.yml", tmp_path)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
