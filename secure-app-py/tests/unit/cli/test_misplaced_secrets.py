"""Tests that a usage error does not quote a secret, because it often ends up in a job's log."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from secure_store.cli.main import main
from secure_store.vendor.nodekit.system import process
from store_support.jwt_issuer import signer


@pytest.mark.parametrize(
    "command",
    [
        "set k a hunter2",
        "login --role ci hunter2",
        "login role=ci jwt={jwt}",
        "login --jwt=hunter2",
        "login --secret_id_file hunter2",
        "get k --token_file hunter2",
        "token list --token_file hunter2",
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
    variables = {"SECURE_STORE_URL": "127.0.0.1:1"}
    result = CliRunner().invoke(main, arguments.split(), env=variables, catch_exceptions=False)
    assert (result.exit_code, "hunter2" in result.output) == (2, False), result.output
