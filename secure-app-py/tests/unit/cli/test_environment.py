"""Tests of the variables that `run` and `export --format shell` derive from secrets."""

import msgspec
import pytest

from secure_store.cli.client import environment
from secure_store.cli.client.environment import to_run_variables, to_shell_variables
from secure_store.cli.client.folders import Secret
from secure_store.vendor.nodekit.config.errors import ConfigError


@pytest.fixture(autouse=True)
def _case_sensitive_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environment, "NAMES_IGNORE_CASE", False)


def secret(key: str, name: str = "") -> Secret:
    """Return a secret whose value is its key. By default, its name is the key after the folder."""
    return Secret(name or key.partition("/")[2], key, msgspec.Raw(msgspec.json.encode(key)))


@pytest.mark.parametrize(
    "name",
    [
        *("path", "PATH", "home", "bash-env", "ENV", "ld/preload", "DYLD_INSERT_LIBRARIES", "PS4"),
        *("node.options", "PYTHONPATH", "npm_config_script_shell", "_JAVA_OPTIONS", "PERL5OPT"),
        *("RUBYOPT", "ComSpec", "GIT_SSH_COMMAND", "RANDOM"),
    ],
)
def test_reserved_name_must_be_chosen_by_the_user(name: str) -> None:
    secrets = [secret(f"a/{name}")]
    with pytest.raises(ConfigError, match=r"would set .* --env"):
        to_run_variables(secrets, [], {})
    with pytest.raises(ConfigError, match="would set"):
        to_shell_variables(secrets)
    for chosen in ("OTHER", "LD_PRELOAD"):
        assert to_run_variables(secrets, [secret(f"a/{name}", chosen)], {}) == {chosen: f"a/{name}"}


@pytest.mark.parametrize("name", ["NODE_ENV", "LDAP_URL", "UPLOAD_PATH", "GIT_SSH_KEY", "APP_ENV"])
def test_ordinary_name_replaces_the_inherited_variable(name: str) -> None:
    assert to_run_variables([secret(f"a/{name}")], [], {name: "old"}) == {name: f"a/{name}"}


@pytest.mark.parametrize(("key", "variable"), [("a/port", "PORT"), ("a/db-url", "DB_URL")])
def test_derived_name_does_not_change_an_inherited_variable(key: str, variable: str) -> None:
    secrets, inherited = [secret(key)], {variable: "8080"}
    with pytest.raises(ConfigError, match=f"{key} would change the inherited variable {variable}"):
        to_run_variables(secrets, [], inherited)
    assert to_run_variables(secrets, [], {variable: key})[variable] == key
    assert variable not in to_run_variables(secrets, [secret(key, "OTHER")], inherited)
    assert to_run_variables(secrets, [secret(key, variable)], inherited)[variable] == key


@pytest.mark.parametrize("other", ["b/token", "b/TOKEN", "a/-token"])
def test_two_secrets_cannot_give_one_name(other: str) -> None:
    secrets = [secret("a/token"), secret(other)]
    with pytest.raises(ConfigError, match=f"a/token and {other} both map"):
        to_run_variables(secrets, [], {})
    variables = to_run_variables(secrets, [secret(other, "B")], {})
    assert variables == {"token": "a/token", "TOKEN": "a/token", "B": other}
    assert to_run_variables(secrets, [secret(other, "TOKEN")], {})["TOKEN"] == other


def test_secret_may_be_included_twice() -> None:
    variables = to_run_variables([secret("a/A")] * 2, [secret("a/A", "B")] * 2, {})
    assert variables == {"A": "a/A", "B": "a/A"}


def test_names_differ_only_by_more_than_case_on_windows(monkeypatch: pytest.MonkeyPatch) -> None:
    selected, secrets, inherited = [secret("a/x"), secret("b/X")], [secret("a/a__b")], {"A__B": "1"}
    assert to_run_variables(secrets, selected, inherited).keys() == {"x", "X", "a__b", "A_B"}
    monkeypatch.setattr(environment, "NAMES_IGNORE_CASE", True)
    with pytest.raises(ConfigError, match="X twice"):
        to_run_variables([], selected, {})
    with pytest.raises(ConfigError, match="inherited variable A__B"):
        to_run_variables(secrets, [], inherited)
