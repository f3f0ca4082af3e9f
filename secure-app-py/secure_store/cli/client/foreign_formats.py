"""The files of other tools that parse as `NAME=VALUE` lines or JSON, but do not list secrets.

Importing one would store ciphertext or metadata, possibly over the real secrets. Each format is
recognized by the names that its tool always writes.
"""

from collections.abc import Mapping
from typing import NamedTuple


class _Format(NamedTuple):
    markers: Mapping[str, bytes]  # Each required name, with a text that its JSON value contains.
    problem: str


_SOPS_PROBLEM = "the file is encrypted: import the output of `sops -d --output-type json FILE`"
_FORMATS = (
    _Format({"sops_mac": b"ENC["}, _SOPS_PROBLEM),
    _Format({"sops": b"ENC["}, _SOPS_PROBLEM),
    _Format(
        {"request_id": b"", "lease_id": b"", "lease_duration": b"", "data": b""},
        "the file is a whole Vault response: import the output of "
        "`vault kv get -format=json -field=data PATH`",
    ),
    _Format(
        {"data": b"{", "metadata": b'"deletion_time"'},
        "the file is a Vault secret with its metadata: import only its `data` member",
    ),
    _Format(
        {"apiVersion": b'"v1"', "kind": b"", "metadata": b"{"},
        "the file is a Kubernetes object: import only its `data` member, with a Secret's values "
        "decoded from base64",
    ),
    _Format(
        {"ARN": b"secretsmanager", "SecretString": b""},
        "the file is a whole AWS response: add `--query SecretString --output text` to its command",
    ),
)


def describe_foreign_format(values: Mapping[str, bytes]) -> str | None:
    """Return why a file must be converted first, given the JSON value of each name, or None."""
    for markers, problem in _FORMATS:
        if all(name in values and text in values[name] for name, text in markers.items()):
            return problem
    return None
