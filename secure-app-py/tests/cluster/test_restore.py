"""Tests of the documented restore: the production checklist, audit logs and JWT roles."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from store_support.cluster import http_get, http_request, make_pair, run_command
from store_support.initialized_pair import initialized_pair
from store_support.jwt_issuer import POD_ROLE, ROLE, Issuer, pod_claims, running_issuer, signer

pytestmark = [pytest.mark.cluster, pytest.mark.full]

KEY_FLAG = "--master_key_file=master.key"


def audit_flags(name: str) -> list[str]:
    return [f"--audit_file=data/{name}/audit/audit.log", "--audit_file=second/audit.log"]


async def test_restore_starts_new_audit_logs_and_keeps_the_old_ones(tmp_path: Path) -> None:
    with initialized_pair(tmp_path, {name: audit_flags(name) for name in "ab"}) as pair:

        def run(name: str, *arguments: str) -> None:
            result = run_command(pair.root / name, *arguments)
            assert result.returncode == 0, result.stdout + result.stderr

        async def stop_all() -> None:
            for process in pair.processes.values():
                await asyncio.to_thread(process.stop_or_kill)
                assert process.returncode == 0

        await pair.wait_failover_ready()
        async with pair.client("a") as client:
            await http_request(client, "POST", "/set", {"key": "k", "value": 1})
        run("a", "backup", "--id=a", KEY_FLAG, "--out=backup")
        await stop_all()
        old_logs = {name: (pair.root / name / "second/audit.log").read_bytes() for name in "ab"}

        for name in pair.processes:
            (pair.root / name / "data").rename(pair.root / name / "old")
        run("a", "restore", "--id=a", KEY_FLAG, "--from=backup")
        run("b", "doctor", "--data_dir=data/b", "--prepare=b")
        run("witness", "doctor", "--data_dir=data/witness", "--prepare=.witness")
        for process in pair.processes.values():
            process.argv.append("--require_prepared_dir")
            process.start()
        await pair.wait_failover_ready()
        async with pair.client("b") as client:
            assert (await http_get(client, "/get?key=k")).json["value"] == 1
        await stop_all()

        for name, old_log in old_logs.items():
            run(name, "doctor", f"--id={name}", KEY_FLAG, "--cert=node.crt", *audit_flags(name))
            moved = "second/damaged-1/audit.log"
            assert (pair.root / name / moved).read_bytes() == old_log
            run(
                name, "audit", "verify", f"--data_dir=old/{name}", KEY_FLAG, f"--audit_file={moved}"
            )


@pytest.fixture
def issuer() -> Iterator[Issuer]:
    with running_issuer() as running:
        yield running


@pytest.mark.parametrize(("flags", "token_status"), [((), 200), (("--without_tokens",), 401)])
async def test_jwt_roles_and_fetched_keys_survive_a_restore(
    tmp_path: Path, issuer: Issuer, flags: tuple[str, ...], token_status: int
) -> None:
    jwts = {"jwt": signer().sign(), "kubernetes": signer().sign(**pod_claims())}

    async def log_in(mount: str) -> str:
        body = {"mount": mount, "role": "ci", "jwt": jwts[mount]}
        return (await http_request(admin, "POST", "/login", body)).json["token"]

    async def read_status(token: str) -> int:
        async with cluster.client(0, {"Authorization": f"Bearer {token}"}) as client:
            return (await http_get(client, "/list")).status

    async with make_pair(tmp_path) as cluster, cluster.client(0) as admin:
        entries = {
            "/v1/sys/auth/jwt": {"type": "jwt"},
            "/v1/auth/jwt/config": {"jwks_url": issuer.url},
            "/v1/auth/jwt/role/ci": ROLE,
            "/v1/sys/auth/kubernetes": {"type": "kubernetes"},
            "/v1/auth/kubernetes/config": {"pem_keys": signer().pem},
            "/v1/auth/kubernetes/role/ci": POD_ROLE,
        }
        for path, body in entries.items():
            assert (await http_request(admin, "POST", path, body)).status == 204
        issuer.signers = []  # Every later fetch fails.
        settings = [(await http_get(admin, path)).json["data"] for path in entries]
        old_tokens = {mount: await log_in(mount) for mount in jwts}
        assert await cluster.terminate_all() == [0, 0]
    assert run_command(tmp_path, "backup", "--id=nodeA", "--out=backup").returncode == 0
    (tmp_path / "data").rename(tmp_path / "old")
    (tmp_path / "old/nodeA/master.key").rename(tmp_path / "master.key")
    result = run_command(tmp_path, "restore", "--id=nodeA", KEY_FLAG, "--from=backup", *flags)
    assert (result.returncode, "JWT roles" in result.stdout) == (0, True), result.stderr

    async with make_pair(tmp_path, KEY_FLAG) as cluster, cluster.client(0) as admin:
        assert [(await http_get(admin, path)).json["data"] for path in entries] == settings
        for mount, old_token in old_tokens.items():
            tokens = old_token, await log_in(mount)
            assert [await read_status(token) for token in tokens] == [token_status, 200]
            await http_request(admin, "DELETE", f"/v1/auth/{mount}/role/ci")
            assert [await read_status(token) for token in tokens] == [401, 401]
