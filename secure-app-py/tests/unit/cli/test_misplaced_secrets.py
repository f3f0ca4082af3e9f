"""Tests that a usage error does not quote a secret, because it often ends up in a job's log."""

import errno
import os
import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from secure_store.cli.main import main
from secure_store.vendor.nodekit.system import process
from store_support.jwt_issuer import signer

# Without a pin, a missing certificate would end the command before it reads the token.
PIN = "--pin=" + "0" * 64
VARIABLES = {"SECURE_STORE_URL": "127.0.0.1:1"}


@pytest.mark.parametrize(
    "command",
    [
        "set k a hunter2",
        "login --role ci hunter2",
        "login role=ci jwt={jwt}",
        "login --jwt=hunter2",
        "login --secret_id_file hunter2",
        f"get k {PIN} --token_file hunter2",
        f"token list {PIN} --token_file hunter2",
        f"get k {PIN} --token_file q8Zr/hunter2+Xw==",
        f"get k {PIN} --token_file /q8Zr/hunter2+Xw==",
        "login --secret_id_file my/hunter2",
        "token {token}",
        "get k --version {token}",
        "set k --file {token}",
        "{jwt}",
        "serve hunter2",
        "serve --issuer_prox=http://u:hunter2@proxy",
        "serve --tokens_file {token}",
    ],
)
def test_usage_error_omits_the_secret(command, monkeypatch):
    monkeypatch.setattr(process, "program", "secure-store")
    arguments = command.format(jwt=signer().sign() + "hunter2", token="sst_hunter2" + "a" * 36)
    result = CliRunner().invoke(main, arguments.split(), env=VARIABLES, catch_exceptions=False)
    assert (result.exit_code, "hunter2" in result.output) == (2, False), result.output


@pytest.mark.parametrize("command", [f"get k {PIN} --token_file", "login --jwt_file"])
def test_usage_error_names_the_flag_of_a_missing_file(command, monkeypatch, tmp_path):
    monkeypatch.setattr(process, "program", "secure-store")
    result = CliRunner().invoke(main, [*command.split(), str(tmp_path / "tokn")], env=VARIABLES)
    assert result.exit_code == 2
    reasons = "No such file|The system cannot find the file|File not found"  # The last is Wine's.
    assert re.search(f"{command.split()[-1]}: ({reasons})", result.output)


def test_usage_error_states_why_a_file_is_inaccessible(monkeypatch, tmp_path):
    file, stat = tmp_path / "private" / "jwt", Path.stat

    def deny_access(path, **options):  # File modes would not restrict root.
        if path == file:
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
        return stat(path, **options)

    monkeypatch.setattr(process, "program", "secure-store")
    monkeypatch.setattr(Path, "stat", deny_access)
    result = CliRunner().invoke(main, ["login", "--jwt_file", str(file)], env=VARIABLES)
    assert (result.exit_code, "file: Permission denied" in result.output) == (2, True), (
        result.output
    )
