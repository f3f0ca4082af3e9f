"""The command group of the `secure-store` executable, and what its client commands share."""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from secure_store.cli import remote
from secure_store.cli.common import TOKEN_VARIABLE
from secure_store.cli.remote import DEFAULT_CERT
from secure_store.vendor.nodekit.cli import commands, dev_cluster, layouts
from secure_store.vendor.nodekit.config.errors import ConfigError
lazy from secure_store.cli import dev_credentials
lazy from secure_store.client import (
    InvalidArgument,
    SecureClient,
    SecureError,
    Unavailable,
)
lazy from secure_store.vendor.nodekit.cli import terminal

DEMO_TOKEN = "token-admin-123"  # noqa: S105 - public, and accepted only on loopback


def _client_environment(directory: Path) -> dict[str, str]:
    return {remote.CERT_VARIABLE: str(directory / DEFAULT_CERT), TOKEN_VARIABLE: DEMO_TOKEN}


def _prepare_container_node(directory: Path, flags: Sequence[str]) -> dev_cluster.ContainerNode:
    return dev_credentials.prepare_container_node(directory, flags)


main = commands.create_program(
    dev_cluster.ClusterSpec(
        package="secure_store",
        plan=layouts.plan_store,
        example_command="secure-store set a/password 's3cret' && secure-store get a/password",
        count=2,
        count_range=(1, 2),
        scheme="https",
        variables=_client_environment,
        container_node=_prepare_container_node,
    ),
    "A replicated key-value store for secrets.",
)


# The client commands have the same `--url` as those of the other services.
client_options = remote.connection_options(url_option=commands.url_option(main))


def run_or_exit[T](
    connection: remote.ConnectionOptions, operation: Callable[[SecureClient], Awaitable[T]]
) -> T:
    """Run `operation` with a client and return its result, or exit with an error message."""
    with exit_on_error():
        return remote.run_with_client(connection, operation)


@contextmanager
def exit_on_error() -> Iterator[None]:
    """Turn invalid input or a failed request into an error message and an exit code."""
    try:
        yield
    except InvalidArgument as e:
        commands.fail(str(e), 2 if e.is_local else 1)
    except (ConfigError, ValueError) as e:  # ValueError: an argument is not valid UTF-8.
        commands.fail(str(e), 2)
    except Unavailable as e:
        commands.fail(str(e), commands.EXIT_UNAVAILABLE)
    except SecureError as e:
        commands.fail(str(e), 1)


def warn(message: str) -> None:
    """Print a warning to standard error."""
    terminal.echo(f"secure-store: {terminal.escape(message)}", error=True)
