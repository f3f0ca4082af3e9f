"""Build each Containerfile with buildah, and run its service. Requires BUILD_IMAGES=1.

The base image is a minimal Debian with Python from this machine's apt source, so the test needs
neither a container registry nor a daemon. It needs Debian, root, buildah and debootstrap.
"""

import json
import os
import platform
import shutil
import subprocess

import pytest

from deploy.tests.installed import SERVICES

pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.skipif(os.environ.get("BUILD_IMAGES") != "1", reason="requires BUILD_IMAGES=1"),
    pytest.mark.timeout(1200),
]

BASE_IMAGE = "localhost/debian-python"
CA_BUNDLE = "etc/ssl/certs/ca-certificates.crt"
# Start one node with the image's entry point, and run `status` with the variables that it prints.
# If the port is in use, `dev` chooses another one.
CHECK_NODE = """
set -e
command=$1
timeout 120 "$command" dev --nodes=1 --port=14600 > dev.log 2>&1 &
node=$!
trap 'cat dev.log; kill $node; wait' EXIT
until grep -qs "^ *$command " dev.log && grep -q '^ *export ' dev.log; do
    kill -0 $node
    sleep 0.2
done
eval "$(grep '^ *export ' dev.log)"
"$command" status
echo "ready as user $(id -u) in $PWD"
"""


def run(*command):
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, f"{command}\n{result.stdout[-3000:]}{result.stderr[-3000:]}"
    return result.stdout.strip()


def bootstrap_debian(directory):
    suite = platform.freedesktop_os_release()["VERSION_CODENAME"]
    mirrors = run(
        "apt-get", "indextargets", "--format=$(REPO_URI)", "Origin: Debian", f"Codename: {suite}"
    ).split()
    assert mirrors, f"apt has no Debian source for {suite}: run apt-get update"
    run("debootstrap", "--variant=minbase", "--include=python3-venv", suite, directory, mirrors[0])
    # As in the official Python image, pip installs into /usr/local.
    run("chroot", directory, "python3", "-m", "venv", "/usr/local")
    # This machine may reach its package index through a proxy with a private CA.
    shutil.copy(f"/{CA_BUNDLE}", directory / CA_BUNDLE)
    (directory / "etc/pip.conf").write_text(f"[global]\ncert = /{CA_BUNDLE}\n")


@pytest.fixture(scope="module")
def buildah(tmp_path_factory):
    """Return a function that runs buildah on a temporary image store with the base image."""
    root = tmp_path_factory.mktemp("images")
    storage = ("--storage-driver=vfs", f"--root={root}/store", f"--runroot={root}/state")

    def buildah(*arguments):
        return run("buildah", *storage, *arguments)

    bootstrap_debian(root / "debian")
    container = buildah("from", "scratch")
    buildah("add", container, root / "debian", "/")
    buildah("config", "--env=PATH=/usr/local/bin:/usr/bin:/bin", container)
    buildah("commit", "--rm", container, BASE_IMAGE)
    yield buildah
    buildah("rm", "--all")
    shutil.rmtree(root)  # The images take several gigabytes.


@pytest.mark.parametrize("name", SERVICES)
def test_image_builds_and_runs_a_node(buildah, name):
    image, directory = f"localhost/{name}", SERVICES[name]
    options = ("--isolation=chroot", "--pull-never", f"--from={BASE_IMAGE}", f"--tag={image}")
    buildah("bud", *options, f"--file={directory}/deploy/Containerfile", directory)

    config = json.loads(buildah("inspect", "--type=image", image))["OCIv1"]["config"]
    in_container = ("run", "--isolation=chroot", buildah("from", "--pull-never", image), "--")
    assert "--id" in buildah(*in_container, *config["Entrypoint"], *config["Cmd"])

    output = buildah(*in_container, "sh", "-c", CHECK_NODE, "sh", *config["Entrypoint"])
    assert "ready as user 1000 in /data" in output
