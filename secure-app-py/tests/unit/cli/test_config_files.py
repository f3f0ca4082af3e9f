"""Tests of reading token, policy and key files in the encodings and modes that users have."""

import hashlib
import io
import json
import os
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from secure_store import config
from secure_store.cli.remote import read_token
from secure_store.config import Config, ConfigError
from secure_store.core.access.policy import Effect
from secure_store.server import load_keyring
from secure_store.storage.data_dir import Identity, open_data_dir
from secure_store.storage.keyring import make_master_key, read_master_key
from secure_store.storage.static_access import load_policies, load_tokens
from store_support import script
from store_support.cluster import run_command

ENCODINGS = {
    "with a byte-order mark": lambda text: b"\xef\xbb\xbf" + text.encode(),
    "UTF-16, as PowerShell's > writes it": lambda text: (text + "\r\n").encode("utf-16"),
    "with CRLF": lambda text: text.replace("\n", "\r\n").encode() + b"\r\n",
    "with surrounding whitespace": lambda text: b" \n" + text.encode() + b"\n\t ",
}
SECRET = "sst_0123456789abcdefghij"
HASH = hashlib.sha256(SECRET.encode()).hexdigest()
TOKENS = f'[{{"name": "ops",\n "roles": ["admin"], "sha256": "{HASH}"}}]'
POLICIES = '{"reader": [{"pattern": "a/*", "verbs": ["read"], "effect": "deny"}]}'


def make_config(directory: Path, **files: Path) -> Config:
    flags = [f"--{flag}={path}" for flag, path in files.items()]
    return config.parse(
        ["--id=a", "--addr=127.0.0.1:8000", f"--data_dir={directory / 'd'}", *flags]
    )


@pytest.mark.parametrize("variant", ENCODINGS)
def test_files_are_read_in_common_encodings(tmp_path: Path, variant: str) -> None:
    encode = ENCODINGS[variant]
    tokens_path, policies_path, token_path, master_key_path = (
        tmp_path / name for name in ("t", "p", "s", "m")
    )
    key = make_master_key(master_key_path)
    master_key_path.write_bytes(encode(master_key_path.read_text().strip()))
    tokens_path.write_bytes(encode(TOKENS))
    policies_path.write_bytes(encode(POLICIES))
    token_path.write_bytes(encode(SECRET))
    node_config = make_config(tmp_path, tokens_file=tokens_path, policies_file=policies_path)
    assert [principal.name for principal in load_tokens(node_config).values()] == ["file:ops"]
    assert (load_policies(node_config) or {})["reader"][0].effect is Effect.DENY
    assert read_token(str(token_path)) == SECRET
    assert read_master_key(master_key_path) == key


def test_token_is_read_from_stdin_or_environment(monkeypatch) -> None:
    for raw in (b"one-token\r\nmore\n", "one-token\r\n".encode("utf-16")):
        monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=io.BytesIO(raw)))
        assert read_token("-") == "one-token"
    monkeypatch.setenv("SECURE_STORE_TOKEN", "\ufeffone-token\r\n")
    assert read_token(None) == "one-token"


DUPLICATE_KEYS = {
    "reader": '{"reader": [{"pattern": "a/*", "verbs": ["read"], "effect": "deny"}],'
    ' "reader": [{"pattern": "*", "verbs": ["read"]}]}',
    "effect": '{"reader": [{"pattern": "a", "verbs": ["read"], "effect": "deny", '
    '"effect": "allow"}]}',
    "verbs": '{"reader": [{"pattern": "a", "verbs": ["read"], "verbs": ["admin"]}]}',
}


@pytest.mark.parametrize("name", DUPLICATE_KEYS)
def test_duplicate_key_in_policies_file_is_reported(tmp_path: Path, name: str, capsys) -> None:
    path = tmp_path / "policies.json"
    path.write_text(DUPLICATE_KEYS[name])
    with pytest.raises(ConfigError, match=f"duplicate key '{name}'"):
        load_policies(make_config(tmp_path, policies_file=path))
    assert script.main(["policy", "check", "reader", "read", "a/b", "--file", str(path)]) == 2
    assert f"duplicate key '{name}'" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("rule", "message"),
    [
        (
            '"pattern":"a","verbs":["READ"]',
            "one of admin, audit, delete, destroy, list, read, write",
        ),
        ('"pattern":"a","verbs":["read"],', "trailing comma.*line 2"),
        ('"pattern":"café","verbs":["read"]', "line 2.*convert it to UTF-8"),
    ],
)
def test_invalid_policies_file_gives_helpful_error(tmp_path: Path, rule: str, message: str) -> None:
    path = tmp_path / "p.json"
    path.write_text('{"r":\n[{' + rule + "}]}", encoding="cp1252")
    with pytest.raises(ConfigError, match=message):
        load_policies(make_config(tmp_path, policies_file=path))


def test_duplicate_roles_field_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "tokens.json"
    path.write_text(TOKENS.replace('"roles"', '"roles": ["user"], "roles"'))
    with pytest.raises(ConfigError, match="duplicate key 'roles'"):
        load_tokens(make_config(tmp_path, tokens_file=path))
    assert script.main(["token", "bootstrap", str(path), "--name", "b"]) == 2


def test_duplicate_token_name_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "tokens.json"
    tokens = [{"name": "ops", "roles": ["user"], "sha256": digit * 64} for digit in "12"]
    path.write_text(json.dumps(tokens))
    with pytest.raises(ConfigError, match="'ops': the name is given twice"):
        load_tokens(make_config(tmp_path, tokens_file=path))


@pytest.mark.skipif(
    sys.platform == "win32" or os.geteuid() != 0, reason="changing a file's owner requires root"
)
def test_group_readable_secret_is_allowed_if_root_owns_it(tmp_path: Path) -> None:
    """Kubernetes mounts secrets this way, and the node's user cannot change the mode."""
    master_key_path, tokens_path = tmp_path / "m", tmp_path / "t"
    make_master_key(master_key_path)
    tokens_path.write_text(f'[{{"name": "ops", "roles": ["admin"], "token": "{SECRET}"}}]')
    for path in (master_key_path, tokens_path):
        path.chmod(0o440)
    read_master_key(master_key_path)
    node_config = make_config(tmp_path, tokens_file=tokens_path)
    assert load_tokens(node_config)
    for uid, mode in ((0, 0o444), (0, 0o460), (1000, 0o440)):
        for path in (master_key_path, tokens_path):
            os.chown(path, uid, 0)
            path.chmod(mode)
        with pytest.raises(ConfigError, match="readable by others"):
            read_master_key(master_key_path)
        with pytest.raises(ConfigError, match="readable by others"):
            load_tokens(node_config)


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no file modes")
def test_only_a_generated_key_is_accepted_where_modes_are_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def stat_with_all_permissions(path: Path, **options: bool) -> os.stat_result:
        mode, *fields = os.stat(path, **options)
        return os.stat_result((mode | 0o777, *fields))

    (tmp_path / "t").write_text(f'[{{"name": "ops", "roles": ["admin"], "token": "{SECRET}"}}]')
    node_config = make_config(tmp_path, tokens_file=tmp_path / "t")
    open_data_dir(node_config.data_dir, Identity("secure_store", node_config.node_id)).close()
    (tmp_path / "keys").mkdir()
    make_master_key(tmp_path / "keys" / "m")
    monkeypatch.setattr(Path, "stat", stat_with_all_permissions)
    assert load_keyring(node_config).audit_mac_key == load_keyring(node_config).audit_mac_key
    assert caplog.text.count("ignores file modes") == 2
    with pytest.raises(ConfigError, match="ignores file modes"):
        read_master_key(tmp_path / "keys" / "m")
    with pytest.raises(ConfigError, match="ignores file modes"):
        load_tokens(node_config)


def test_commands_normalize_flags_and_expand_paths(tmp_path: Path, monkeypatch, capsys) -> None:
    for variable in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(variable, str(tmp_path))
    assert script.main(["cert", "--cert=~/a.crt", "--KEY", "~/a.key"]) == 0
    assert {"a.crt", "a.key"} <= {path.name for path in tmp_path.iterdir()}
    for flag in ("--dataDir", "--data-dir"):
        assert script.main(["audit", "verify", flag, "d"]) == 2
        assert "error: d is not a node's data directory" in capsys.readouterr().err
    assert script.main(["token", "list", "--cert=~/a.crt", "--token-file=t"]) == 2
    assert "--token_file: No such file" in capsys.readouterr().err
    assert script.main(["token", "bootstrap", "~/t.json", "--name", "--role"]) == 2
    assert "'--name': the value is missing" in capsys.readouterr().err
    assert script.main(["audit", "verify", "--data_dri=d"]) == 2
    assert "'--data_dir'" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["", " ops", "ops "])
def test_unclear_token_name_is_not_created_but_keeps_working(tmp_path: Path, name: str) -> None:
    assert run_command(tmp_path, "token", "bootstrap", "new.json", "--name", name).returncode == 2
    path = tmp_path / "tokens.json"
    path.write_text(json.dumps([{"name": name, "roles": ["admin"], "sha256": "0" * 64}]))
    assert load_tokens(
        config.parse(["--id=a", "--addr=127.0.0.1:8000", f"--tokens_file={path}"], {})
    )


@pytest.mark.parametrize(
    "fields",
    [
        pytest.param({}, id="no secret"),
        pytest.param({"token": SECRET + "x", "sha256": "0" * 64}, id="two secrets"),
        pytest.param({"token": SECRET[:21]}, id="short token"),
        pytest.param({"sha256": SECRET}, id="token in place of its hash"),
        pytest.param({"sha256": HASH[:62]}, id="short hash"),
        pytest.param({"sha256": HASH.upper()}, id="hash of another entry"),
        pytest.param({"sha256": hashlib.sha256(b"token-admin-123").hexdigest()}, id="demo token"),
        pytest.param({"sha256": "0" * 64, "roles": ["a b"]}, id="invalid role"),
    ],
)
def test_invalid_token_is_reported_without_its_secret(
    tmp_path: Path, fields: dict[str, object]
) -> None:
    path = tmp_path / "tokens.json"
    path.write_text(json.dumps([*json.loads(TOKENS), {"name": "web", "roles": ["user"], **fields}]))
    path.chmod(0o600)
    with pytest.raises(ConfigError, match="'web'") as exc_info:
        load_tokens(make_config(tmp_path, tokens_file=path))
    assert SECRET[:21] not in str(exc_info.value)


def test_invalid_role_name_or_missing_policies_file_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "policies.json"
    path.write_text('{"a b": []}')
    node_config = make_config(tmp_path, policies_file=path)
    with pytest.raises(ConfigError, match="'a b'"):
        load_policies(node_config)
    path.unlink()
    with pytest.raises(ConfigError, match="--policies_file"):
        load_policies(node_config)


@pytest.mark.skipif(sys.platform == "win32", reason="creates symbolic links")
@pytest.mark.parametrize(
    ("stored", "flag", "is_accepted"),
    [
        ("data/master.key", None, False),
        ("data/keys/main.key", "data/keys/main.key", False),
        ("data/main.key", "link-to-data/main.key", False),
        ("data/main.key", "link-to-main.key", False),
        ("data/master.key.old", "data.key", False),
        ("data/other.txt", "data.key", True),
        ("data/other.txt", "data/../data.key", True),
    ],
)
def test_non_loopback_node_refuses_a_master_key_in_its_data_directory(
    tmp_path: Path, monkeypatch, stored: str, flag: str | None, is_accepted: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("data/keys").mkdir(parents=True)
    for name in (stored, "data.key", "server.crt", "server.key", "tokens.json"):
        Path(name).touch()
    Path("link-to-data").symlink_to("data")
    Path("link-to-main.key").symlink_to("data/main.key")
    flags = ["--id=a", "--data_dir=link-to-data", "--tokens_file=tokens.json"]
    flags += [f"--master_key_file={flag}"] if flag else []
    assert config.parse([*flags, "--addr=127.0.0.1:8000"], {}).addr.is_loopback
    if is_accepted:
        assert config.parse([*flags, "--addr=0.0.0.0:8000"], {}).master_key_path.exists()
    else:
        with pytest.raises(ConfigError, match=r"out of the data directory.*--master_key_file"):
            config.parse([*flags, "--addr=0.0.0.0:8000"], {})
