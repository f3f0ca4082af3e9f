"""Conversion of secrets to environment variables."""

import re
from collections.abc import Iterable

from secure_store.cli.client.folders import Secret
from secure_store.cli.client.values import format_value
from secure_store.cli.program import warn
from secure_store.client.binary import decode_binary
from secure_store.vendor.nodekit.config.errors import ConfigError

_VALID_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


def to_variables(secrets: Iterable[Secret], *, with_aliases: bool) -> dict[str, str]:
    """Return a variable for each secret that is not binary.

    A name that is a valid variable name is used unchanged. Any other name is normalized, so that
    `db-password` becomes `DB_PASSWORD`.

    Args:
        secrets: The secrets.
        with_aliases: Whether a valid name is also exported in normalized form, as earlier releases
            did. An alias is left out if it is ambiguous or is another secret's own name.

    Raises:
        ConfigError: A secret has no usable name, or two secrets need the same one.
    """
    owners: dict[str, Secret] = {}
    aliases: dict[str, list[Secret]] = {}
    for secret in secrets:
        if decode_binary(secret.value) is not None:
            warn(f"{secret.key} is binary, so it is left out: fetch it with `get --out FILE`")
            continue
        normalized_name = _normalize(secret.name)
        name = secret.name if _VALID_NAME.fullmatch(secret.name) else normalized_name
        if not name:
            raise ConfigError(
                f"cannot derive a variable name from {secret.key}: use --env NAME=KEY"
            )
        if owners.setdefault(name, secret) is not secret:
            raise ConfigError(
                f"{owners[name].key} and {secret.key} both map to the variable {name}"
            )
        if with_aliases and normalized_name:
            aliases.setdefault(normalized_name, []).append(secret)
    unambiguous = {name: owner for name, (owner, *others) in aliases.items() if not others}
    return {name: to_variable_value(secret) for name, secret in (unambiguous | owners).items()}


def to_variable_value(secret: Secret) -> str:
    """Return a secret as text, or raise `ConfigError` if no variable can hold it."""
    text = format_value(secret.value)
    if "\0" in text or decode_binary(secret.value) is not None:
        raise ConfigError(
            f"{secret.key} is binary, which a variable cannot hold: fetch it with `get --out FILE`"
        )
    return text


def _normalize(name: str) -> str:
    name = re.sub(r"[^A-Za-z0-9]+", "_", name).strip("_").upper()
    return f"_{name}" if name[:1].isdigit() else name
