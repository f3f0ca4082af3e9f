"""Tests for loading settings from flags and variables, and for the generated help."""

import re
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
    color: str = setting(str, "Has two names.", default="", aliases=("tint",), bare_value="auto")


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
    ],
)
def test_flag_spellings_are_equivalent(flag: str) -> None:
    assert load(flag).data_dir == Path("d")
    assert load(*flag.split("=")).data_dir == Path("d")


@pytest.mark.parametrize("dash", ["–", "—", "−−", "-–"])
def test_typographic_dash_is_rejected(dash: str) -> None:
    for argv in ([f"{dash}data_dir=d"], [f"{dash}data-dir", "d"], ["--color", f"{dash}insecure"]):
        with pytest.raises(ConfigError, match="with two hyphens, not with a typographic dash"):
            load(*argv)


def test_value_that_starts_with_a_hyphen_must_be_attached() -> None:
    assert load("--id=-a").node_id == "-a"


def test_flag_overrides_variable_which_overrides_default() -> None:
    assert load().capacity == 1024
    assert load(CACHE_CAPACITY=" 5\r\n").capacity == 5
    assert load("--capacity=6", "--capacity=7", CACHE_CAPACITY="5").capacity == 7
    assert load("--capacity=6", CACHE_CAPACITY="").capacity == 6
    assert load("--dial=a", "--dial", "b").dial == ("a", "b")


def test_alias_works_as_flag_and_as_variable() -> None:
    assert load("--tint=red", CACHE_COLOR="blue").color == load(CACHE_TINT="red").color == "red"
    with pytest.raises(ConfigError, match="CACHE_COLOR and CACHE_TINT"):
        load(CACHE_TINT="red", CACHE_COLOR="blue")


def test_value_can_be_optional() -> None:
    assert load("--color").color == load("--color", "--insecure").color == "auto"
    assert load("--color", "red").color == "red"


def test_boolean_flag_needs_no_value() -> None:
    assert load("--insecure").insecure
    assert not load("--insecure=no", CACHE_INSECURE="1").insecure
    assert load(CACHE_INSECURE="1").insecure


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--peer=a"], "No such option '--peer'"),
        (["--capacty=1"], "Did you mean.* '--capacity'"),
        (["--dat_dir=x"], "Did you mean.* '--data_dir'"),
        (["word"], "^Got unexpected extra arguments. Check for a missing flag"),
        ([f"--cluster_secret_file={'5e' * 32}"], "<hidden>"),
        (["--capacity"], "'--capacity' requires an argument"),
        (["--capacity", "--insecure"], "'--capacity': the value is missing"),
        (["--capacity=0"], "--capacity: expected a positive integer, got '0'"),
        (["--log_format=xml"], r"--log_format: invalid choice: 'xml' \(choose from 'text', 'json'"),
        (["--addr=https://a:1"], "--addr: .* has the wrong scheme"),
        (["--id=.."], "--id: expected 1-256 letters"),
        (["--tls_cert=/none"], "--tls_cert: cannot read .none: No such file"),
    ],
)
def test_error_names_the_flag(argv: list[str], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load(*argv)


def test_error_names_the_variable() -> None:
    with pytest.raises(ConfigError, match="CACHE_CAPACITY: expected a positive"):
        load(CACHE_CAPACITY="many")


def test_missing_required_flags_are_listed() -> None:
    with pytest.raises(ConfigError, match="arguments are required: --id, --addr"):
        settings.load(Config, [], {}, "CACHE", "A cache.")


def test_tilde_is_expanded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/me")
    monkeypatch.setenv("USERPROFILE", "/home/me")
    assert load("--data_dir=~/d").data_dir == Path("/home/me/d")
    assert load().data_dir == Path("data/n1")


def test_secret_is_normalized_and_hidden_from_repr(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_bytes("\ufeffrahasia\r\n".encode("utf-16-le"))
    from_file = load(f"--cluster_secret_file={file}", CLUSTER_SECRET="other")
    for config in (from_file, load(CLUSTER_SECRET="rahasia ")):
        assert config.cluster_secret is not None
        assert config.cluster_secret.values == (b"rahasia",)
    assert "rahasia" not in repr(from_file)
    file.write_bytes(b"\r\n")
    with pytest.raises(ConfigError, match=r"--cluster_secret_file: .* is empty"):
        load(f"--cluster_secret_file={file}")


def test_certificate_and_key_are_required_together(tmp_path: Path) -> None:
    pem = tmp_path / "pem"
    pem.touch()
    config = load(f"--tls_cert={pem}", f"--tls_key={pem}")
    assert config.scheme == "https"
    assert config.tls == settings.TlsFiles(pem, pem, None)
    for flag_suffix in ("cert", "key", "ca"):
        with pytest.raises(ConfigError, match="must be given together"):
            load(f"--tls_{flag_suffix}={pem}")


def test_help_lists_every_flag() -> None:
    with pytest.raises(HelpRequested) as caught:
        settings.load(Config, ["--help"], {}, "CACHE", "A cache.")
    help_text = str(caught.value)
    assert help_text.strip().startswith("A cache.")
    for flag in ("id", "data_dir", "cluster_secret_file", "capacity", "addr", "insecure"):
        assert re.search(rf"\n  --{flag}\b", help_text)
    assert "Maximum number of lines. Default: 1024." in " ".join(help_text.split())
    assert "Default: data/<id>." in " ".join(help_text.split())
