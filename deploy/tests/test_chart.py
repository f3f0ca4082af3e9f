"""Lint and render the Helm chart. test_kubernetes.py installs it."""

import base64
import json
import shutil
import subprocess
from importlib import import_module

import pytest
import yaml

from deploy.tests.installed import ROOT

pytestmark = [
    pytest.mark.full,
    pytest.mark.skipif(shutil.which("helm") is None, reason="requires helm"),
]

CHART = ROOT / "deploy/chart"
PACKAGES = {"lock": "lock_manager", "queue": "message_queue", "cache": "mesi_cache"}
MIB = 2**20


def run_template(*settings, release="ds"):
    arguments = [f"--set={setting}" for setting in settings]
    command = ["helm", "template", release, CHART, "--kube-version=1.30.0", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def render(*settings, kind):
    """Return the objects of one kind, by name."""
    result = run_template(*settings)
    assert result.returncode == 0, result.stderr
    objects = filter(None, yaml.safe_load_all(result.stdout))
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


def test_optional_values_may_be_null():
    assert render_pods("nodeSelector=null,tolerations=null,podLabels=null") == render_pods()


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
