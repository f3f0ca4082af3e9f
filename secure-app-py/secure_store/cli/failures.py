"""The error messages and exit codes of the admin commands.

Commands exit with 0 on success, 1 on failure and 2 on a usage error. `policy check` exits with 1
if access is denied. `token revoke` and `key rotate` exit with 3 if the change has not taken effect
everywhere yet, and so does `backup` if it has left out damaged data. `audit verify` has its own
exit codes.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import click

from secure_store.vendor.nodekit.config.command_line import describe_usage_error, hide_credentials
from secure_store.vendor.nodekit.config.errors import ConfigError
from secure_store.vendor.nodekit.observability.logs import one_line
from secure_store.vendor.nodekit.system import process


class CommandError(Exception):
    """A valid command could not be completed. The message goes to stderr and the exit code is 1."""

    def __init__(self, reason: object, outcome: str = "failed") -> None:
        super().__init__(f"{process.program}: {outcome}: {reason}")


@contextmanager
def exit_on_failure() -> Iterator[None]:
    """Turn an error or a click exit into `SystemExit`, and report the error on one line.

    Click itself would print a usage error on several lines.
    """
    exit_code = 0
    try:
        try:
            yield
        except click.exceptions.Exit as e:
            exit_code = e.exit_code
        except click.UsageError as e:
            _print_error(" ".join(describe_usage_error(e).split()))
            exit_code = 2
        except ConfigError as e:
            _print_error(hide_credentials(str(e)))
            exit_code = 2
        except CommandError as e:
            print(e, file=sys.stderr)  # noqa: T201 - command output
            exit_code = 1
        else:
            return
        sys.stdout.flush()
    except BrokenPipeError:  # The reader closed the pipe, as `head` does.
        _discard_stdout()
        exit_code = 1
    except OSError as e:
        _discard_stdout()
        _print_error(f"cannot write the output: {e.strerror}")
        exit_code = exit_code or 1
    sys.exit(exit_code)


def _print_error(message: str) -> None:
    print(f"{process.program}: error: {one_line(message)}", file=sys.stderr)  # noqa: T201


def _discard_stdout() -> None:
    """Redirect stdout to the null device, so that the flush at exit does not fail again."""
    with suppress(OSError):  # Under test, stdout may have no file descriptor.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
