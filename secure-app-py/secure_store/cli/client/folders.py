"""Reading all secrets in a folder, for `run --prefix` and `export`."""

import re
from typing import NamedTuple

import msgspec

from secure_store.cli.program import naming
from secure_store.client import NotFound, SecureClient

_SEPARATED_NAME = re.compile(r"[^A-Za-z0-9][^/]*")


class Secret(NamedTuple):
    """A secret with its `name`, which is the part of its key after the folder."""

    name: str
    key: str
    value: msgspec.Raw


def as_folder(prefix: str) -> str:
    """Return `prefix` with a final slash, unless it is empty."""
    return prefix if not prefix or prefix.endswith("/") else f"{prefix}/"


async def read_folder(store: SecureClient, prefix: str) -> list[Secret]:
    """Read the secrets in the folder `prefix`, whose final slash is optional.

    If there is no such folder, the prefix may also end at another separator, as `app_` or `app`
    does in the key `app_password`. It never ends in the middle of a word.
    """
    folder = as_folder(prefix)
    keys = [key async for key in store.list(folder)]
    if not keys and folder != prefix:
        folder, ends_with_separator = prefix, not prefix[-1].isalnum()
        keys = [
            key
            async for key in store.list(prefix)
            if ends_with_separator or _SEPARATED_NAME.fullmatch(key.removeprefix(prefix))
        ]
    secrets = []
    for key in keys:
        with naming(key):
            try:
                entry = await store.get_json(key)
            except NotFound:  # The key was deleted after it was listed.
                continue
        secrets.append(Secret(key.removeprefix(folder), key, entry.value))
    return secrets


def describe_empty(prefix: str) -> str:
    """Return the message for a folder in which no secret was found."""
    return (
        f"this token cannot list any key under {prefix or '/'}: check the prefix, and that the "
        "token has the permission `list`"
    )
