"""Input that parses as `NAME=VALUE` lines or JSON, but does not list secrets.

Importing it would store ciphertext, metadata or half of a value, possibly over the real secrets.
Another tool's format is recognized by the names that the tool always writes.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

CIPHERTEXT_PREFIXES = ("ENC[AES256_GCM,", "encrypted:")  # Of a value from sops and dotenvx.
_BASE64_AT_END = re.compile(r"(?<![\w+/-])[\w+/-]{32,}\Z", re.ASCII)
# The last line of wrapped base64. The bits of its last character that encode nothing are zero.
_PADDED_BASE64 = re.compile(
    r"(?:[\w+/-]{4})*(?:[\w+/-][AQgw]==|[\w+/-]{2}[AEIMQUYcgkosw048]=)", re.ASCII
)
_BASE64_WIDTHS = (60, 64, 76)  # Ruby, OpenSSL and MIME.


class _Format(NamedTuple):
    markers: Mapping[str, bytes]  # Each required name, with a text that its JSON value contains.
    problem: str


_FORMATS = (
    _Format(
        {"sops": b"ENC["},
        "the file is encrypted: import the output of `sops -d --output-type json FILE`",
    ),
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
    """Return why a JSON file must be converted first, given the text of each member, or None."""
    for markers, problem in _FORMATS:
        if all(name in values and text in values[name] for name, text in markers.items()):
            return problem
    return None


def is_stray_base64(previous_line: str, line: str) -> bool:
    """Return whether a line is the end of a base64 value, whose padding looks like `NAME=`."""
    has_mixed_case = line not in (line.upper(), line.lower())
    is_long = len(line) >= 16 if line.endswith("==") else len(line) >= 44 and "_" not in line
    if is_long and has_mixed_case and _PADDED_BASE64.fullmatch(line):
        return True
    head = _BASE64_AT_END.search(previous_line.partition("=")[2].strip())
    if head is None or previous_line.lstrip().startswith("#") or not line.endswith("="):
        return False
    if re.fullmatch(r"[0-9a-f]+|[0-9A-F]+", head[0]) or re.fullmatch(r"[A-Z]+_[A-Z0-9_]+=", line):
        return False  # The value is hexadecimal, or the line is an ordinary name.
    # An editor wraps at any column, so after an unusual width the line itself must look random.
    is_random = line.endswith("==") or (len(line) >= 16 and has_mixed_case)
    is_wrapped = is_random or len(head[0]) in _BASE64_WIDTHS
    return is_wrapped and _PADDED_BASE64.fullmatch(head[0] + line) is not None
