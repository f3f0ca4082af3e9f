"""HashiCorp's real programs, for the tests that are skipped if those are not installed."""

import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from store_support.cluster import DEADLINE_S
from store_support.shared_pair import HttpResult
from testkit.cluster.ports import free_port

VAULT = shutil.which("vault") or shutil.which("bao")
TERRAFORM = shutil.which("terraform") or shutil.which("tofu")
needs_vault = pytest.mark.skipif(VAULT is None, reason="neither vault nor bao is installed")
needs_terraform = pytest.mark.skipif(
    TERRAFORM is None, reason="neither terraform nor tofu is installed"
)
ROOT_TOKEN = "root-token"


def isolated_environment(home: Path, **variables: str) -> dict[str, str]:
    """Return an environment without the user's Vault and Terraform settings or update checks."""
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("VAULT_", "BAO_", "TF_")) and not name.upper().endswith("_PROXY")
    }
    return {
        **inherited,
        "HOME": str(home),
        "USERPROFILE": str(home),
        "CHECKPOINT_DISABLE": "1",
        "AWS_EC2_METADATA_DISABLED": "true",
        **variables,
    }


def run_program(program: str | None, directory: Path, *args: str, **variables: str) -> str:
    """Run a program in a directory, check that it succeeds, and return its standard output."""
    result = subprocess.run(
        [str(program), *args],
        cwd=directory,
        env=isolated_environment(directory, **variables),
        capture_output=True,
        text=True,
        timeout=6 * DEADLINE_S,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


run_terraform = partial(run_program, TERRAFORM)
run_vault = partial(run_program, VAULT)


def http_backend_variables(address: str, token: str, certificates: Path) -> dict[str, str]:
    """Return the environment variables that configure Terraform's `http` backend."""
    return {
        "TF_HTTP_ADDRESS": address,
        "TF_HTTP_LOCK_ADDRESS": address,
        "TF_HTTP_UNLOCK_ADDRESS": address,
        "TF_HTTP_USERNAME": "terraform",
        "TF_HTTP_PASSWORD": token,
        "TF_HTTP_CLIENT_CA_CERTIFICATE_PEM": certificates.read_text(),
    }


@contextmanager
def running_program(home: Path, *command: str | None, **variables: str) -> Iterator[None]:
    """Run a program in the background, with its output in `home / "output.log"`."""
    with (
        (home / "output.log").open("wb") as log,
        subprocess.Popen(
            list(map(str, command)),
            cwd=home,
            env=isolated_environment(home, **variables),
            stdout=log,
            stderr=log,
        ) as process,
    ):
        try:
            yield
        finally:
            process.kill()


class RealVault:
    """A client for a Vault server in development mode."""

    def __init__(self, address: str) -> None:
        self._address = address

    def send(self, method: str, path: str, body: Any = None, token: str = ROOT_TOKEN) -> HttpResult:
        """Send one request, with `body` encoded as JSON."""
        headers = {"X-Vault-Token": token}
        if method == "PATCH":
            headers["Content-Type"] = "application/merge-patch+json"
        connection = HTTPConnection(self._address, timeout=DEADLINE_S)
        try:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            return HttpResult(response.status, json.loads(response.read() or b"null"))
        finally:
            connection.close()

    def wait_for_mount(self, mount: str) -> None:
        """Wait until the server listens and a KV mount has finished its initial upgrade."""
        deadline = time.monotonic() + 3 * DEADLINE_S
        while True:
            with suppress(OSError):
                if self.send("GET", f"/v1/{mount}/config").status == 200:
                    return
            assert time.monotonic() < deadline, f"Vault's mount {mount} did not become ready"
            time.sleep(0.05)


@contextmanager
def running_vault(home: Path) -> Iterator[RealVault]:
    """Run a Vault server in development mode on a loopback port."""
    address = f"127.0.0.1:{free_port()}"
    options = (
        f"-dev-listen-address={address}",
        f"-dev-root-token-id={ROOT_TOKEN}",
        "-dev-no-store-token",
    )
    # The lockout would make the responses depend on the number of earlier failed logins.
    with running_program(
        home, VAULT, "server", "-dev", *options, VAULT_DISABLE_USER_LOCKOUT="true"
    ):
        vault = RealVault(address)
        vault.wait_for_mount("secret")
        yield vault
