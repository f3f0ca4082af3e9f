"""Reading several secrets as of one moment, for `run` and `export`."""

import re
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from secure_store.client import Entry, NotFound, SecureClient, SecureError, Unauthenticated
from secure_store.client.concurrent_reads import read_entries

MAX_PASSES = 6
_SEPARATED_NAME = re.compile(r"[^A-Za-z0-9][^/]*")


class Secret(NamedTuple):
    """A secret with its `name`, which is the part of its key after the folder."""

    name: str
    key: str
    value: msgspec.Raw


class Selection(NamedTuple):
    """The secrets of each requested folder, and the values of the single keys."""

    folders: dict[str, list[Secret]]
    values: dict[str, msgspec.Raw]


def as_folder(prefix: str) -> str:
    """Return `prefix` with a final slash, unless it is empty."""
    return prefix if not prefix or prefix.endswith("/") else f"{prefix}/"


async def read_selection(
    store: SecureClient, prefixes: Sequence[str], keys: Sequence[str] = ()
) -> Selection:
    """Read folders and single keys, so that no transaction is seen in part.

    `get_prefix` alone is not a snapshot. But if two consecutive passes return the same keys,
    versions and values, the store had all of them at one moment during those passes.

    Raises:
        SecureError: A request failed, or the secrets kept changing.
    """
    keys, previous = list(dict.fromkeys(keys)), None
    for _ in range(MAX_PASSES):
        try:
            try:
                folders = {prefix: await _read_folder(store, prefix) for prefix in prefixes}
            except NotFound:
                continue  # A listed key is gone, and its transaction may have created another one.
            entries = await read_entries(store.get_json, keys)
        except Unauthenticated as e:
            if previous is None:
                raise
            raise SecureError(
                f"{e}, although it was valid at first. This command reads the secrets at least "
                "twice, so create the token with at least twice as many --uses"
            ) from None
        is_one_request = not prefixes and len(keys) == 1
        if is_one_request or (folders, entries) == previous:
            secrets = {
                prefix: [Secret(key.removeprefix(start), key, e.value) for key, e in found.items()]
                for prefix, (start, found) in folders.items()
            }
            return Selection(secrets, {key: entry.value for key, entry in entries.items()})
        previous = folders, entries
    raise SecureError(
        f"the secrets changed during each of {MAX_PASSES} attempts to read them: try again later, "
        "or select fewer secrets"
    )


async def _read_folder(store: SecureClient, prefix: str) -> tuple[str, dict[str, Entry]]:
    """Read the folder `prefix`, whose final slash is optional.

    If there is no such folder, the prefix may also end at another separator, as `app_` or `app`
    does in the key `app_password`. It never ends in the middle of a word.

    Returns:
        The start of the keys, which is not part of the secrets' names, and the entries.
    """
    folder = as_folder(prefix)
    entries = await store.get_prefix(folder, raw=True, missing_ok=False)
    if entries or folder == prefix:
        return folder, entries
    # `get_prefix` would also read the secrets of `app2/`, which may be forbidden to the token.
    keys = [
        key
        async for key in store.list(prefix)
        if not prefix[-1].isalnum() or _SEPARATED_NAME.fullmatch(key.removeprefix(prefix))
    ]
    return prefix, await read_entries(store.get_json, keys)


def describe_empty(prefix: str) -> str:
    """Return the message for a folder in which no secret was found."""
    return (
        f"this token cannot list any key under {prefix or '/'}: check the prefix, and that the "
        "token has the permission `list`"
    )
