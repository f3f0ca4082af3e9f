"""Conversion of secrets to environment variables.

A token that may write one key in a folder chooses a variable's name as well as its value. A name
that comes from the store therefore must not displace another variable by accident, and must not
select the code that a program runs.
"""

import re
import sys
from collections.abc import Iterable, Mapping, Sequence

from secure_store.cli.client.folders import Secret
from secure_store.client.binary import decode_binary
from secure_store.vendor.nodekit.config.errors import ConfigError
from secure_store.vendor.nodekit.formats.json_codec import unquote_json

NAMES_IGNORE_CASE = sys.platform == "win32"
_VALID_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
# Case is ignored on every system, because npm ignores it, and zsh ties `path` to PATH.
_RESERVED_NAME = re.compile(
    r"""
    # Where programs and their startup files are found.
    PATH | PATHEXT | COMSPEC | SYSTEMROOT | WINDIR | HOME | USERPROFILE | (LOCAL)?APPDATA
    | XDG_(CONFIG|DATA)_.*
    # The dynamic loader and the system's libraries.
    | (LD|DYLD|_RLD)_.* | LIBPATH | GCONV_PATH | GLIBC_TUNABLES | LOCPATH | NLSPATH
    | OPENSSL_(CONF.*|ENGINES|MODULES)
    # Shells. Bash evaluates what is assigned to a numeric variable, including commands.
    | SHELL | SHELLOPTS | ENV | BASH(OPTS|_.*)? | IFS | CDPATH | FPATH | MAILPATH | GLOBIGNORE
    | ZDOTDIR | PS[0-4] | R?PROMPT | PROMPT_COMMAND | PSMODULEPATH
    | S?RANDOM | SECONDS | LINENO | OPTIND | HISTCMD | MAILCHECK
    # Interpreters.
    | PYTHON.* | NODE_(OPTIONS|PATH|REPL_EXTERNAL_MODULE) | NPM_CONFIG_.* | BUN_OPTIONS
    | PERL(5.*|LIB) | RUBY(OPT|LIB|PATH|SHELL) | GEM_(HOME|PATH) | BUNDLE_GEMFILE
    | PHPRC | PHP_INI_SCAN_DIR | LUA_(INIT|C?PATH).* | TCLLIBPATH | R_(PROFILE|ENVIRON|LIBS).*
    | CLASSPATH | JAVA_(HOME|OPTS) | (_|JDK_)?JAVA_(TOOL_)?OPTIONS | GOFLAGS | ERL_[AZ]?FLAGS
    | DOTNET_(ROOT|STARTUP_HOOKS|ADDITIONAL_DEPS) | COR(ECLR)?_(ENABLE_PROFILING|PROFILER.*)
    # Commands that other programs start.
    | EDITOR | VISUAL | PAGER | BROWSER | LESS(OPEN|CLOSE) | (SSH|SUDO)_ASKPASS
    | GIT_(SSH|(SSH|PROXY)_COMMAND|ASKPASS|CONFIG.*|EXEC_PATH|EXTERNAL_DIFF|EDITOR|PAGER)
    """,
    re.VERBOSE | re.IGNORECASE,
)


def to_run_variables(
    secrets: Iterable[Secret], selected: Sequence[Secret], inherited: Mapping[str, str]
) -> dict[str, str]:
    """Return the variables that `run` sets.

    Args:
        secrets: The secrets whose names come from the store.
        selected: The secrets that the user has named. These may set any variable. If one of them is
            also in `secrets`, a name that it may not have there is left out without an error.
        inherited: The environment that the program would have without secrets.

    Raises:
        ConfigError: A name is ambiguous or reserved, or would change an inherited variable although
            it is not its secret's own name.
    """
    explicit: dict[str, str] = {}
    for secret in selected:
        if explicit.setdefault(_fold(secret.name), value := _to_value(secret)) != value:
            raise ConfigError(f"--env and --field set {secret.name} twice: remove one of them")
    selected_keys = {secret.key for secret in selected}
    variables = {}
    for name, owners in _group_by_name(secrets, for_run=True).items():
        if _describe_problem(name, owners, inherited):
            owners[:] = [o for o in owners if name not in explicit and o.key not in selected_keys]
        if problem := _describe_problem(name, owners, inherited):
            raise ConfigError(
                f"{problem}: choose the variable with --env NAME=KEY or --field NAME=KEY#FIELD"
            )
        if owners:
            variables[name] = _to_value(owners[0])
    return variables | explicit


def to_shell_variables(secrets: Iterable[Secret]) -> dict[str, str]:
    """Return a variable for each secret. Raise `ConfigError` if a name is ambiguous or reserved."""
    groups = _group_by_name(secrets, for_run=False)
    for name, owners in groups.items():
        if problem := _describe_problem(name, owners, {}):
            raise ConfigError(f"{problem}: rename the secret, or use `run` with --env or --field")
    return {name: _to_value(owners[0]) for name, owners in groups.items()}


def _group_by_name(secrets: Iterable[Secret], *, for_run: bool) -> dict[str, list[Secret]]:
    """Return the secrets that give each variable.

    A valid name is used unchanged. Any other name is normalized, so that `db-password` becomes
    `DB_PASSWORD`. `run` also sets the normalized form of a valid name.
    """
    groups: dict[str, list[Secret]] = {}
    for secret in secrets:
        normalized_name = _normalize(secret.name)
        name = secret.name if _VALID_NAME.fullmatch(secret.name) else normalized_name
        for each in sorted({_fold(name), normalized_name or name}) if for_run else [name]:
            groups.setdefault(each, []).append(secret)
    return groups


def _describe_problem(name: str, owners: Sequence[Secret], inherited: Mapping[str, str]) -> str:
    """Return why these secrets must not set a variable, or "" if they may."""
    for owner in owners:
        if not name:
            return f"cannot derive a variable name from {owner.key}"
        if _RESERVED_NAME.fullmatch(name):
            return f"{owner.key} would set {name}, which controls a loader, shell or interpreter"
        if (value := _to_value(owner)) != _to_value(owners[0]):
            return f"{owners[0].key} and {owner.key} both map to the variable {name}"
        if name != owner.name and inherited.get(name, value) != value:
            return f"{owner.key} would change the inherited variable {name}"
    return ""


def _to_value(secret: Secret) -> str:
    """Return a secret as text, or raise `ConfigError` if no variable can hold it."""
    text = unquote_json(secret.value)
    if "\0" in text or decode_binary(secret.value) is not None:
        raise ConfigError(
            f"{secret.key} is binary, which a variable cannot hold: fetch it with "
            "`get --out FILE`, and keep it out of the selected folders and fields"
        )
    return text


def _fold(name: str) -> str:
    """Return a name as `os.environ` stores it."""
    return name.upper() if NAMES_IGNORE_CASE else name


def _normalize(name: str) -> str:
    name = re.sub(r"[^A-Za-z0-9]+", "_", name).strip("_").upper()
    return f"_{name}" if name[:1].isdigit() else name
