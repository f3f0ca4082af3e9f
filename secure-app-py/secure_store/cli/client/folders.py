"""Reading several secrets as of one moment, for `run` and `export`."""

import re
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from typing import NamedTuple

import msgspec

from secure_store.cli.program import naming
from secure_store.client import NotFound, SecureClient, SecureError

MAX_PASSES = 6
_SEPARATED_NAME = re.compile(r"[^A-Za-z0-9][^/]*")


class Secret(NamedTuple):
    """A secret with its `name`, which is the part of its key after the folder."""

    name: str
    key: str
    value: msgspec.Raw


class Selection(NamedTuple):
    """The secrets of each requested folder, and the values of all keys that were read."""

    folders: dict[str, list[Secret]]
    values: dict[str, msgspec.Raw]


def as_folder(prefix: str) -> str:
    """Return `prefix` with a final slash, unless it is empty."""
    return prefix if not prefix or prefix.endswith("/") else f"{prefix}/"


async def read_selection(
    store: SecureClient, prefixes: Sequence[str], keys: Sequence[str] = ()
) -> Selection:
    """Read folders and single keys, so that no transaction is seen in part.

    Each key needs its own request. If two consecutive passes return the same keys, versions and
    values, the store had all of them at the moment between those passes.

    Raises:
        SecureError: A request failed, or the secrets kept changing.
    """
    previous = None
    for _ in range(MAX_PASSES):
        folders = {prefix: await _list_folder(store, prefix) for prefix in prefixes}
        listed = [key for names in folders.values() for key in names]
        selected, found = dict.fromkeys((*keys, *listed)), {}
        for key in selected:
            # A listed key may have been deleted since, which requires another pass.
            with naming(key), nullcontext() if key in keys else suppress(NotFound):
                entry = await store.get_json(key)
                found[key] = entry.version, entry.value
        is_one_request = not prefixes and len(selected) == 1
        if len(found) == len(selected) and (is_one_request or (folders, found) == previous):
            values = {key: value for key, (_, value) in found.items()}
            secrets = {
                prefix: [Secret(name, key, values[key]) for key, name in names.items()]
                for prefix, names in folders.items()
            }
            return Selection(secrets, values)
        previous = folders, found
    raise SecureError(
        f"the secrets changed during each of {MAX_PASSES} attempts to read them: try again later, "
        "or select fewer secrets"
    )


async def _list_folder(store: SecureClient, prefix: str) -> dict[str, str]:
    """Return the name of each key in the folder `prefix`, whose final slash is optional.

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
    return {key: key.removeprefix(folder) for key in keys}


def describe_empty(prefix: str) -> str:
    """Return the message for a folder in which no secret was found."""
    return (
        f"this token cannot list any key under {prefix or '/'}: check the prefix, and that the "
        "token has the permission `list`"
    )
