"""Tests for loading settings from flags and variables, and for the generated help."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import pytest

from nodekit.config import settings
from nodekit.config.addresses import Address, parse_address
from nodekit.config.settings import ConfigError, HelpRequested, setting


@dataclass(frozen=True, kw_only=True)
class Config(settings.NodeConfig):
    addr: Address = setting(parse_address, "Address (host:port) for clients and peers.")
    capacity: int = setting(settings.positive_int, "Maximum number of lines.", default=1024)
    dial: tuple[str, ...] = setting(str, "May be repeated.", many=True)


def load(*argv: str, **environ: str) -> Config:
    return settings.load(
        Config, ["--id=n1", "--addr=127.0.0.1:1", *argv], environ, "CACHE", "A cache."
    )


@pytest.mark.parametrize(
    "flag",
    [
        "--data_dir=d",
        "--data-dir=d",
        "--dataDir=d",
        "--DATA_DIR=d",
        "–data_dir=d",
        "—data_dir=d",
        "-data_dir=d",
        "−−data-dir=d",
    ],
)
def test_one_flag_has_many_spellings(flag: str) -> None:
    assert load(flag).data_dir == Path("d")
    assert load(*flag.split("=")).data_dir == Path("d")


def test_a_flag_wins_over_a_variable_and_that_over_the_default() -> None:
    assert load().capacity == 1024
    assert load(CACHE_CAPACITY=" 5\r\n").capacity == 5
    assert load("--capacity=6", "--capacity=7", CACHE_CAPACITY="5").capacity == 7
    assert load(CACHE_CAPACITY="").capacity == 1024
    assert load("--dial=a", "--dial", "b").dial == ("a", "b")


def test_a_switch_needs_no_value() -> None:
    assert load("--insecure").insecure
    assert not load("--insecure=no", CACHE_INSECURE="1").insecure
    assert load(CACHE_INSECURE="1").insecure


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--peer=a"], "unrecognized arguments: --peer=a"),
        (["--capacty=1"], r"did you mean --capacity\?"),
        (["--dat_dir=x"], r"did you mean --data_dir\?"),
        (["word"], "unrecognized arguments: word"),
        (["--capacity"], "--capacity: expected a value"),
        (["--capacity", "--insecure"], "--capacity: expected a value"),
        (["--capacity=0"], "--capacity: expected a positive integer, got '0'"),
        (["--log_format=xml"], r"--log_format: invalid choice: 'xml' \(choose from 'text', 'json'"),
        (["--addr=http://a:1"], "--addr: expected host:port without a scheme"),
        (["--id=.."], "--id: expected 1-256 letters"),
        (["--tls_cert=/none"], "--tls_cert: cannot read .none: No such file"),
    ],
)
def test_a_mistake_is_named_with_its_flag(argv: list[str], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load(*argv)


def test_a_mistake_in_a_variable_names_the_variable() -> None:
    with pytest.raises(ConfigError, match="CACHE_CAPACITY: expected a positive"):
        load(CACHE_CAPACITY="many")


def test_what_is_missing_is_named() -> None:
    with pytest.raises(ConfigError, match="arguments are required: --id, --addr"):
        settings.load(Config, [], {}, "CACHE", "A cache.")


def test_home_is_understood_where_no_shell_was(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/me")
    monkeypatch.setenv("USERPROFILE", "/home/me")
    assert load("--data_dir=~/d").data_dir == Path("/home/me/d")
    assert load().data_dir == Path("data/n1")


def test_the_secret_is_the_same_from_any_editor_and_never_shown(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_bytes("\ufeffrahasia\r\n".encode("utf-16-le"))
    from_file = load(f"--cluster_secret_file={file}", CLUSTER_SECRET="other")
    assert from_file.cluster_secret == b"rahasia"
    assert load(CLUSTER_SECRET="rahasia ").cluster_secret == b"rahasia"
    assert "rahasia" not in repr(from_file)
    file.write_bytes(b"\r\n")
    with pytest.raises(ConfigError, match=r"--cluster_secret_file: .* is empty"):
        load(f"--cluster_secret_file={file}")


def test_beyond_loopback_a_node_wants_secrets_or_to_be_told(tmp_path: Path) -> None:
    everywhere = Address("0.0.0.0", 1)
    load().require_cluster_secret("--addr", Address("127.0.0.1", 1))
    load("--insecure").require_cluster_secret("--addr", everywhere)
    with pytest.raises(ConfigError, match="non-loopback address: set CLUSTER_SECRET or"):
        load().require_cluster_secret("--addr", everywhere)
    load(CLUSTER_SECRET="s").require_cluster_secret("--addr", everywhere)


def test_beyond_loopback_a_new_node_wants_tokens_or_to_be_told(tmp_path: Path) -> None:
    everywhere, here = Address("0.0.0.0", 1), f"--data_dir={tmp_path}"
    (tmp_path / "tokens").write_text("[]")
    load(here).check_tokens("--addr", Address("127.0.0.1", 1))
    load(here, "--insecure").check_tokens("--addr", everywhere)
    load(here, f"--tokens_file={tmp_path / 'tokens'}").check_tokens("--addr", everywhere)
    with pytest.raises(ConfigError, match="non-loopback address: set --tokens_file"):
        load(here, CLUSTER_SECRET="s").check_tokens("--addr", everywhere)
    (tmp_path / "identity.json").write_text("{}")
    load(here, CLUSTER_SECRET="s").check_tokens("--addr", everywhere)


def test_certificate_and_key_go_together(tmp_path: Path) -> None:
    pem = tmp_path / "pem"
    pem.touch()
    both = load(f"--tls_cert={pem}", f"--tls_key={pem}")
    assert both.scheme == "https"
    assert both.tls == settings.TlsFiles(pem, pem, None)
    for alone in ("cert", "key", "ca"):
        with pytest.raises(ConfigError, match="must be given together"):
            load(f"--tls_{alone}={pem}")


def test_help_and_manual_name_every_flag() -> None:
    with pytest.raises(HelpRequested) as asked:
        settings.load(Config, ["--help"], {}, "CACHE", "A cache.")
    told, manual = str(asked.value), settings.settings_table(Config)
    assert told.startswith("A cache.")
    for flag in ("id", "data_dir", "cluster_secret_file", "capacity", "addr", "insecure"):
        assert f"  --{flag}\n" in told
        assert f"| `--{flag}` |" in manual
    assert "| `--capacity` | 1024 | Maximum number of lines. |" in manual
    assert "| `--data_dir` | data/<id> |" in manual
