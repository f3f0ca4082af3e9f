"""Conversion between stored JSON values and the input and output of commands."""

import sys

import msgspec

from secure_store.cli.common import expand_path
from secure_store.client import SecureError
from secure_store.vendor.nodekit.config.errors import ConfigError
from secure_store.vendor.nodekit.formats import encoding
from secure_store.vendor.nodekit.formats.json_codec import decode_raw_fields
from secure_store.vendor.nodekit.system.files import write_durably, write_private

_BINARY_HINT = "add --binary to store it unchanged, as base64"


def fields_of(value: msgspec.Raw) -> dict[str, msgspec.Raw]:
    """Return a secret's fields. As in the Vault API, a non-object has the single field `value`."""
    return decode_raw_fields(value) if bytes(value).startswith(b"{") else {"value": value}


def select_field(key: str, value: msgspec.Raw, field: str) -> msgspec.Raw:
    """Return one field of the secret `key`, or raise `SecureError` if it has no such field."""
    fields = fields_of(value)
    if field not in fields:
        raise SecureError(f"{key} has no field {field!r}: its fields are {', '.join(fields)}")
    return fields[field]


def decode_piped_text(data: bytes) -> str:
    """Decode a value from standard input.

    The line break that `echo` appends to a single line is removed. Text with several lines, such as
    a private key, is kept as it is.

    Raises:
        ConfigError: The input is empty, or is not UTF-8 text.
    """
    try:
        text = encoding.decode_stdin(data)
    except encoding.TextError as e:
        raise ConfigError(f"standard input is {e}; if it is binary, {_BINARY_HINT}") from None
    line = text.removesuffix("\r\n" if text.endswith("\r\n") else "\n")
    if not line:
        raise ConfigError('standard input is empty: to store an empty value, pass "" as VALUE')
    return text if "\n" in line else line


def decode_exact_text(data: bytes, source: str) -> str:
    """Decode UTF-8 without removing anything, or raise `ConfigError`."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise ConfigError(f"{source} is not UTF-8 text: {_BINARY_HINT}") from None


def read_file(name: str) -> bytes:
    """Return the content of a file, or of standard input for `-`. Raise `ConfigError`."""
    try:
        return sys.stdin.buffer.read() if name == "-" else expand_path(name).read_bytes()
    except OSError as e:
        raise ConfigError(f"{name}: {e.strerror or e}") from None


def write_secret_file(name: str, content: bytes) -> None:
    """Atomically create or replace a file that only its owner can read, or raise `ConfigError`."""
    path = expand_path(name)
    if path.exists() and not path.is_file():  # Replacing it would destroy a device or a pipe.
        raise ConfigError(f"--out: {name} is not a regular file")
    try:
        if path.exists():
            path.chmod(0o600)  # `write_durably` keeps the mode.
            write_durably(path, content, is_secret=True)
        else:
            write_private(path, content)
    except OSError as e:
        raise ConfigError(f"--out: {name}: {e.strerror or e}") from None
