"""A shell in which the manual's `docker` commands run with this machine's container engine."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import yaml

from deploy.tests.installed import ROOT, SERVICES

ENGINE = os.environ.get("CONTAINER_TESTS")
TIMEOUT_S = 900
CLIENT_TOUR = Path(__file__).with_name("client_tour.py")
_PODMAN_AS_DOCKER = """docker() {
  if [ "$1" = compose ]; then shift; docker-compose "$@"; else podman "$@"; fi
}
"""


class Shell:
    """A sequence of bash scripts that keep their exported variables.

    The scripts run in a copy of the files that the images and Compose need. The manual's projects,
    containers and volumes get other names, so that the tests cannot delete a developer's own.
    """

    def __init__(self, directory: Path, import_path: str) -> None:
        self.directory = directory
        ignore = shutil.ignore_patterns("__pycache__", "tests", "data", "secrets", ".venv")
        for source in (ROOT / "deploy", *SERVICES.values()):
            shutil.copytree(source, directory / source.name, ignore=ignore)
        shutil.copy(ROOT / "compose.yaml", directory)
        self.project = f"test{os.getpid()}"
        self.variables = {
            **{name: value for name, value in os.environ.items() if "COMPOSE_" not in name},
            "COMPOSE_PROJECT_NAME": self.project,
            "PYTHONPATH": import_path,
            "PATH": os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"])),
        }
        self._functions = "" if ENGINE != "podman" and shutil.which("docker") else _PODMAN_AS_DOCKER
        for command in SERVICES:
            self._functions += f'{command}() {{ python -m {command.replace("-", "_")} "$@"; }}\n'

    def attempt(self, *lines: str) -> subprocess.CompletedProcess[str]:
        """Run commands until one fails."""
        script = "\n".join(lines).replace("distributed-systems_", f"{self.project}_")
        script = script.replace(" dev-", f" {self.project}-")
        saved = self.directory / "variables.json"
        save = "python -c 'import json, os; print(json.dumps(dict(os.environ)))'"
        result = subprocess.run(
            ["bash", "-ec", f"{self._functions}{script}\n{save} > {shlex.quote(str(saved))}"],
            cwd=self.directory,
            env=self.variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        if result.returncode == 0:
            self.variables = json.loads(saved.read_text())
        return result

    def succeeds(self, *lines: str) -> bool:
        return self.attempt(*lines).returncode == 0

    def run(self, *lines: str) -> str:
        """Run commands that must succeed, and return their output."""
        result = self.attempt(*lines)
        assert result.returncode == 0, f"{lines}\n{result.stdout[-3000:]}{result.stderr[-3000:]}"
        return result.stdout.strip()

    def build_images(self, compose_file: str) -> None:
        """Build a Compose file's images. Compose itself cannot build with every engine."""
        path = self.directory / compose_file
        for service in yaml.safe_load(path.read_text())["services"].values():
            if build := service.get("build"):
                self.run(
                    f"cd {shlex.quote(str(path.parent / build['context']))}",
                    f"docker build -t {service['image']} -f {build['dockerfile']} .",
                )

    def tour_from_host(self, command: str, addresses: list[str]) -> None:
        self.run(
            f"{_assign_urls(command, addresses)} python {shlex.quote(str(CLIENT_TOUR))} {command}"
        )

    def tour_from_container(self, command: str, addresses: list[str], network: str) -> None:
        options = f"--network {network} -e {_assign_urls(command, addresses)}"
        if command == "secure-store":
            options += ' -v "$SECURE_STORE_CERT:/store.crt:ro,z" -e SECURE_STORE_CERT=/store.crt'
            options += " -e SECURE_STORE_TOKEN"
        self.run(
            f"docker run --rm -i {options} --entrypoint python {command} - {command} "
            f"< {shlex.quote(str(CLIENT_TOUR))}"
        )


def _assign_urls(command: str, addresses: list[str]) -> str:
    scheme = "https" if command == "secure-store" else "http"
    urls = ",".join(f"{scheme}://{address}" for address in addresses)
    return f"{command.replace('-', '_').upper()}_URL={urls}"
