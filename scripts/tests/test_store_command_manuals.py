"""Run the examples of the secure store's pages about the command, tokens, JWTs and certificates."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack

import pytest
import yaml

from scripts.tests.manual_pages import code_blocks, python_program, shell_commands
from scripts.tests.sandbox import ROOT
from scripts.tests.session_runner import SessionRunner
from store_support.jwt_issuer import running_issuer, signer
from store_support.kubernetes import needs_kubernetes, running_kubernetes
from testkit.cluster import NodeProcess, Reservation, until

pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.skipif(sys.platform == "win32", reason="requires bash"),
]
needs_vault_command = pytest.mark.skipif(not shutil.which("vault"), reason="requires vault")


@pytest.fixture(autouse=True)
def _installed_command(tmp_path, monkeypatch):
    executable = tmp_path / "bin" / "secure-store"
    executable.parent.mkdir()
    executable.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -m secure_store "$@"\n')
    executable.chmod(0o755)
    monkeypatch.setenv("PATH", f"{executable.parent}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "secure-app-py"))


@pytest.fixture
async def runner(tmp_path):
    """Return a session with the README's two nodes."""
    with SessionRunner("secure", tmp_path) as runner:
        for start_command in shell_commands("secure-app-py/README.md", "Run")[:2]:
            await runner.run(*start_command)
        yield runner


async def test_command_examples(runner, tmp_path):
    output = await runner.run_examples("secure-app-py/docs/http.md", "Store and read a secret")
    assert output.split()[:2] == ["hunter2", "app/db-password"]
    assert output.split()[-1] == "ana"
    assert (tmp_path / "copy.key").read_bytes() == (tmp_path / "server.key").read_bytes()
    output = await runner.run_examples(
        "secure-app-py/docs/http.md", "Delete a secret, or get an earlier version"
    )
    assert output.split()[-1] == "hunter2"
    await runner.run_examples("secure-app-py/docs/http.md", "Import or export a `.env` file")
    output = await runner.run_examples("secure-app-py/docs/http.md", "Pass secrets to a program")
    assert output.split() == ["k-123", "ana", "rahasia"]


async def test_token_examples(runner):
    output = await runner.run_examples(
        "secure-app-py/docs/tokens.md", "Give an application a token for its own secrets"
    )
    assert output.split()[-1] == "hunter2"
    for key, verbs in (("shop/db-password", "read list\n"), ("billing/db-password", "none\n")):
        command = f"secure-store token capabilities {key} --token_file shop.token || true"
        assert await runner.run(command) == verbs

    output = await runner.run_examples("secure-app-py/docs/tokens.md", "Log in with an AppRole")
    assert "read list" in output
    await runner.run_examples("secure-app-py/docs/tokens.md", "Issue renewable and child tokens")
    tokens = await runner.run("secure-store token list")
    assert ("one-job" in tokens, "approle-web" in tokens) == (True, False)


async def test_blocking_client_example(runner):
    program = python_program("secure-app-py/docs/python.md", "Python client")
    assert await runner.run(f"python -c {shlex.quote(program)}") == "hunter2\n"


@pytest.fixture
async def jwt_runner(runner):
    """Return a session that has stored a secret, and has run the JWT page's first section."""
    output = await runner.run_examples("secure-app-py/docs/jwt.md", "Try it with your own key")
    assert output.endswith("read list\n")
    await runner.run("""secure-store set app/db --json '{"password": "hunter2"}'""")
    await runner.run("export VAULT_ADDR=$STORE VAULT_CACERT=server.crt")
    await runner.run("export VAULT_TOKEN=$SECURE_STORE_TOKEN SECURE_STORE_TOKEN=")
    return runner


def jwt_page_yaml(heading):
    blocks = code_blocks("secure-app-py/docs/jwt.md", heading)
    return yaml.safe_load(next(block.text for block in blocks if block.language == "yaml"))


def redirect_issuers(runner, url):
    """Replace the URL of every issuer on the JWT page, so that no request leaves the machine."""
    page = (ROOT / "secure-app-py/docs/jwt.md").read_text(encoding="utf-8")
    runner.replacements |= dict.fromkeys(re.findall(r"(?:_url|_host)=(https://\S+)", page), url)


async def test_jwt_login_with_own_key(jwt_runner):
    program = python_program("secure-app-py/docs/jwt.md")
    assert await jwt_runner.run(f"python -c {shlex.quote(program)}") == "['app/db']\n"


@needs_vault_command
async def test_jwt_login_of_ci_jobs(jwt_runner):
    with running_issuer() as issuer:
        redirect_issuers(jwt_runner, issuer.url)
        await jwt_runner.run_examples("secure-app-py/docs/jwt.md", "GitHub Actions")
        inputs = jwt_page_yaml("GitHub Actions")["jobs"]["deploy"]["steps"][0]["with"]
        claims = {"iss": issuer.url, "repository_id": "456", "ref": "refs/heads/main"}
        for repository in ("acme/shop", "acme@123/shop@456"):  # GitHub issues both forms.
            subject = f"repo:{repository}:ref:refs/heads/main"
            jwt = signer().sign(sub=subject, aud=inputs["jwtGithubAudience"], **claims)
            login = f"vault write auth/{inputs['path']}/login role={inputs['role']} jwt={jwt}"
            assert '["user"]' in await jwt_runner.run(login)

        await jwt_runner.run_examples("secure-app-py/docs/jwt.md", "GitLab")
        job = jwt_page_yaml("GitLab")["deploy"]
        claims = {"project_id": "22", "ref_protected": "true", **job["id_tokens"]["ID_TOKEN"]}
        for command in (f"ID_TOKEN={signer().sign(iss=issuer.url, **claims)}", *job["script"]):
            await jwt_runner.run(command)
        assert await jwt_runner.run("echo $DB_PASSWORD") == "hunter2\n"


@needs_vault_command
@needs_kubernetes
async def test_jwt_login_of_a_pod(jwt_runner, tmp_path, tmp_path_factory):
    pod = jwt_page_yaml("A Kubernetes pod")
    projection = pod["spec"]["volumes"][0]["projected"]["sources"][0]["serviceAccountToken"]
    jwt_runner.replacements[pod["spec"]["containers"][0]["volumeMounts"][0]["mountPath"]] = "."
    with running_kubernetes(tmp_path_factory.mktemp("kubernetes")) as cluster:
        redirect_issuers(jwt_runner, cluster.url)
        cluster.create_accounts("shop", "web", "reader")
        cluster.send("POST", "/api/v1/namespaces/shop/pods?fieldValidation=Strict", pod)
        shutil.copy(cluster.certificates, tmp_path / "ca.crt")
        (tmp_path / "reader.jwt").write_text(cluster.token("shop", "reader", cluster.url))
        # There is no kubelet to write this file.
        (tmp_path / projection["path"]).write_text(cluster.token(audience=projection["audience"]))
        await jwt_runner.run_examples("secure-app-py/docs/jwt.md", "A Kubernetes pod")
    assert "hunter2" in await jwt_runner.run("secure-store get app/db --token_file web.token")


class Setup:
    """The directories that `init` creates, with the running nodes and witness."""

    def __init__(self, directory, stack):
        self.root = directory
        self.variables = {}
        reservations = [Reservation() for _ in range(3)]
        for reservation in reservations:
            stack.callback(reservation.release)
        a, b, witness = (reservation.address for reservation in reservations)
        output = self.run("", f"secure-store init {a} {b} --witness {witness} --out setup")
        self.root = directory / "setup"
        self.urls = {"a": f"https://{a}", "b": f"https://{b}"}
        self.variables = {
            "SECURE_STORE_URL": ",".join(self.urls.values()),
            "SECURE_STORE_CERT": str(self.root / "client" / "nodes.crt"),
            "SECURE_STORE_TOKEN": (self.root / "client" / "ops.token").read_text().strip(),
        }
        self.processes = {}
        commands = re.findall(r"(?:witness|serve) --.*", output)
        for name, command in zip(("witness", "a", "b"), commands, strict=True):
            argv = [sys.executable, "-m", "secure_store", *shlex.split(command)]
            process = NodeProcess(name, argv, log=directory / f"{name}.log", cwd=self.root / name)
            self.processes[name] = stack.enter_context(process)

    def run(self, host, command, exit_code=0):
        """Run a command in a host's directory, and return its output."""
        result = subprocess.run(
            ["bash", "-ec", command.replace("python main.py", "secure-store")],
            cwd=self.root / host,
            env=os.environ | self.variables,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == exit_code, (command, result.stderr)
        return result.stdout

    async def wait_until_healthy(self):
        """Wait until both nodes are ready without warnings, which includes failover."""
        command = f"curl -s --noproxy '*' --cacert nodes.crt {self.urls['a']}/readyz"
        command += f" {self.urls['b']}/readyz || true"
        expected = re.compile(r'(\{"status":"ready","cluster_id":"\w+"\}){2}')
        await until(
            lambda: expected.fullmatch(self.run("client", command)), timeout_s=60, poll_s=0.1
        )

    async def run_and_wait_for_reload(self, commands_by_host, message):
        """Run a command on each host, and wait until each process has logged `message` again."""
        processes = [self.processes[host] for host in commands_by_host if host != "client"]
        counts = {process: process.output().count(message) for process in processes}
        for host, command in commands_by_host.items():
            self.run(host, command)
        await until(
            lambda: all(each.output().count(message) > count for each, count in counts.items())
        )


@pytest.fixture
async def setup(tmp_path):
    if not (shutil.which("curl") and shutil.which("openssl")):
        pytest.skip("requires curl and openssl")
    with ExitStack() as stack:
        running = Setup(tmp_path, stack)
        await running.wait_until_healthy()
        yield running


async def test_renewing_all_certificates(setup):
    steps = shell_commands("secure-app-py/docs/operating.md", "Renew a certificate")
    create, pin_peer, pin_nodes, pin_witness, install, *create_with_ca = (
        command.replace("DNS:store-a", "IP:127.0.0.1").replace("store-a", "127.0.0.1")
        for command, _ in steps
    )
    renewals = {
        "a": ([create], {"b": pin_peer, "witness": pin_nodes, "client": pin_nodes}),
        "b": (create_with_ca, {"a": pin_peer, "witness": pin_nodes, "client": pin_nodes}),
        "witness": ([create], {"a": pin_witness, "b": pin_witness}),
    }
    message = "reloaded the changed certificate files"
    for host, (create_commands, pin_commands) in renewals.items():
        setup.run(host, "\n".join(create_commands))
        copies = {name: f"cp ../{host}/new.crt .; {pin}" for name, pin in pin_commands.items()}
        await setup.run_and_wait_for_reload(copies, message)
        for name in pin_commands:
            setup.run(name, "rm new.crt")
        await setup.run_and_wait_for_reload({host: install}, message)
        await setup.wait_until_healthy()
    for name in ("witness", "b"):  # This replaces every connection.
        await setup.processes[name].restart()
    await setup.wait_until_healthy()


async def test_retiring_the_first_admin_token(setup):
    bootstrap, *adopt = (
        command
        for command, _ in shell_commands("secure-app-py/docs/tokens.md", "Retire a static token")
    )
    setup.run("a", "secure-store token create --role user --out ci.token")
    setup.run("a", "secure-store approle put web --role user")
    setup.run("a", "secure-store approle secret-id web --out web.secret")
    copy, message = "cp ../a/tokens.json .", "reloaded the tokens"
    await setup.run_and_wait_for_reload({"a": bootstrap, "b": copy}, message)
    assert "adopted 1 tokens and 1 AppRoles" in setup.run("a", "\n".join(adopt))
    entries = json.loads((setup.root / "a" / "tokens.json").read_text())
    remove = f"echo {shlex.quote(json.dumps(entries[1:]))} > tokens.json"
    await setup.run_and_wait_for_reload({"a": remove, "b": copy}, message)

    setup.run("a", "secure-store token list", exit_code=1)
    setup.run("a", "secure-store login --secret_id_file web.secret --out web.token")
    for name in ("ci", "web"):
        capabilities = f"secure-store token capabilities k --token_file {name}.token"
        assert setup.run("a", capabilities) == "read list\n"
