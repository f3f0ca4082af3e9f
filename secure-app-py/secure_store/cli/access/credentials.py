"""Options and output that the commands for policies, tokens and AppRoles share."""

import os
from collections.abc import Awaitable, Callable, Iterable
from datetime import timedelta
from pathlib import Path

import click
import msgspec

from secure_store.cli.common import expand_path, format_time, warn
from secure_store.cli.failures import CommandError
from secure_store.cli.parsing import Decorator
from secure_store.cli.remote import ConnectionOptions, run_admin_request
from secure_store.client import NewSecretId, NewToken, SecureClient, SecureError, Written
from secure_store.core.access.policy import check_role_name
from secure_store.vendor.nodekit.cli.terminal import echo
from secure_store.vendor.nodekit.config.errors import ConfigError
from secure_store.vendor.nodekit.system import process
from secure_store.vendor.nodekit.system.files import unlink, write_durably, write_private

_UNITS_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}


def duration_option(name: str, help: str) -> Decorator:
    """Return an option whose value is a `timedelta`, or None if the option is omitted."""
    return click.option(f"--{name}", type=_parse_duration, metavar="DURATION", help=help)


def _parse_duration(text: str) -> timedelta:
    number = text.rstrip("msdh")
    unit = text[len(number) :]
    is_number = number.isascii() and number.isdigit() and int(number) > 0
    if not (is_number and unit in _UNITS_MS):
        raise ValueError(f"expected a duration such as 90s, 15m, 12h or 30d, got {text!r}")
    try:
        return timedelta(milliseconds=int(number) * _UNITS_MS[unit])
    except OverflowError:
        raise ValueError(f"the duration {text!r} is too long") from None


def out_option(noun: str) -> Decorator:
    """Return the `--out` option, whose value is for `deliver`."""
    return click.option(
        "--out", metavar="FILE", help=f"Write the {noun} to this new file (mode 0600)."
    )


def deliver[T: (NewToken, NewSecretId)](
    connection: ConnectionOptions,
    out: str | None,
    *,
    create: Callable[[SecureClient], Awaitable[T]],
    render: Callable[[T], str],
    revoke: Callable[[SecureClient, T], Awaitable[object]],
    needs_token: bool = True,
    may_replace: bool = False,
) -> T:
    """Create a credential, and print it or write it to the file `out`.

    If the output fails, the user never receives the credential, so it is revoked. If
    `may_replace` is true, an existing file is replaced atomically once the credential exists.

    Raises:
        ConfigError: The file exists, or the output failed.
        CommandError: The request failed.
    """
    # Check or create the file first, so that a bad path fails before a credential exists.
    path, is_new_file = None, False
    if out is not None:
        is_new_file = not (may_replace and os.path.exists(expand_path(out)))
        path = _create_private_file(out) if is_new_file else _check_replaceable(out)

    async def create_and_write(client: SecureClient) -> T:
        try:
            credential = await create(client)
        except ValueError as e:  # An argument is not valid Unicode.
            raise ConfigError(str(e)) from None
        try:
            if path is not None:
                path.chmod(0o600)  # `write_durably` keeps the mode.
                write_durably(path, render(credential).encode() + b"\n", is_secret=True)
            else:
                echo(render(credential))
        except OSError as e:
            try:
                await revoke(client, credential)
            except SecureError as failure:
                raise CommandError(
                    f"cannot write the credential ({e}), and it may still be valid, so revoke it "
                    f"by its accessor {credential.accessor}: {failure}"
                ) from None
            raise ConfigError(f"cannot write the token, so it was revoked: {e}") from None
        return credential

    try:
        return run_admin_request(connection, create_and_write, needs_token=needs_token)
    except BaseException:
        if path is not None and is_new_file:
            unlink(path)
        raise


def _create_private_file(name: str) -> Path:
    """Create an empty file with mode 0600. Fail if it already exists."""
    path = expand_path(name)
    try:
        write_private(path, b"")
    except FileExistsError:
        raise ConfigError(f"--out: {name} already exists and will not be overwritten") from None
    except OSError as e:
        raise ConfigError(f"--out: {name}: {e.strerror or e}") from None
    return path


def _check_replaceable(name: str) -> Path:
    """Return the path of an existing file, or raise `ConfigError` if it cannot be replaced."""
    path = expand_path(name)
    if not path.is_file():  # Replacing it would destroy a device or a pipe.
        raise ConfigError(f"--out: {name} is not a regular file")
    if not os.access(path.resolve().parent, os.W_OK):
        raise ConfigError(f"--out: cannot replace {name}, because its directory is not writable")
    return path


def report_file(out: str | None, accessor: str, expires_ms: int | None) -> None:
    """Describe the credential that `deliver` has written to `out`, unless that is None."""
    if out is not None:
        echo(f"wrote {expand_path(out)}; accessor {accessor}; expires {format_time(expires_ms)}")


def warn_about_roles(undefined_roles: Iterable[str]) -> None:
    """Print a warning for each role that has no policy."""
    for role in undefined_roles:
        warn(
            f"{process.program}: warning: the role {role!r} does not exist, so it grants nothing: "
            "check its spelling, or define it with `policy put`"
        )


def report_warnings(result: Written) -> None:
    """Print the warnings that a node has returned for a write."""
    for warning in result.warnings:
        warn(f"{process.program}: warning: {warning}")


def report_revocation(message: str, result: Written) -> int:
    """Print the result of a revocation. Return exit code 3 if the replica has not applied it."""
    report_warnings(result)
    if result.degraded:
        echo(f"{message} on the primary only: the replica is unreachable")
        return 3
    echo(message)
    return 0


def parse_role_name(name: str) -> str:
    """Return the name of a role or an AppRole if it is well formed."""
    check_role_name(name)  # click reports its ValueError as a usage error.
    return name


def print_json(value: object) -> None:
    """Print a value as indented JSON."""
    echo(msgspec.json.format(msgspec.json.encode(value)).decode())
