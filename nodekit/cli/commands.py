"""The command that is installed with a service: `lock-manager serve | dev | status | …`.

A service makes its program here and adds what people do with it from a shell:

    main = program(Cluster("lock_manager", plan, count=3), "Locks that survive their nodes.")

    @main.command()
    @urls(main)
    def unlock(url: tuple[str, ...]) -> None: ...

This is the only part that needs click: a node that is started by `main.py` does not load it.
"""

from __future__ import annotations

import asyncio
import os
import re
import ssl
import sys
from collections.abc import Callable, Coroutine, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any, NoReturn, TypeVar

import aiohttp
import click
import msgspec

from ..client import admin_client
from ..config import tls
from ..config.addresses import strip_markdown_links
from ..formats import encoding
from ..system import process
from . import dev_cluster, terminal

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])

NOT_NOW = 75  # EX_TEMPFAIL of sysexits.h: perhaps later
AWAY = 69  # EX_UNAVAILABLE: no node answers
_check_json = msgspec.json.Decoder(float_hook=str).decode
_SEPARATORS = re.compile(r"[,\s]+")


class AsGiven(click.Command):
    """A command that reads its words itself: they are in `context.args`, untouched."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.args = list(args)
        return []


class WrapperCommand(click.Command):
    """A subcommand whose last argument is another command to run, such as `lock-manager run`.

    The subcommand's own options may appear anywhere before the wrapped command. Everything from
    the first word of the wrapped command onward is passed on unchanged, even `-h` and `--`.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Insert `--` before the wrapped command, so that click parses no options after it."""
        parameters = self.get_params(ctx)
        options_with_value = {
            _spelled(name)
            for option in parameters
            if isinstance(option, click.Option) and not option.is_flag
            for name in option.opts
        }
        own_arguments = sum(isinstance(parameter, click.Argument) for parameter in parameters) - 1
        index = 0
        while index < len(args) and args[index] != "--":
            argument = args[index]
            if argument.startswith("-") and argument != "-":
                index += 2 if _spelled(argument) in options_with_value else 1
            elif own_arguments:
                own_arguments -= 1
                index += 1
            else:
                args = [*args[:index], "--", *args[index:]]
        return super().parse_args(ctx, args)


class Program(click.Group):
    """All commands of one service."""

    def __init__(self, cluster: dev_cluster.ClusterSpec, help: str) -> None:
        super().__init__(
            cluster.command,
            help=help,
            epilog=f'Tab completes the words after: eval "$(_{cluster.package.upper()}_COMPLETE='
            f'bash_source {cluster.command})" (or zsh_source, fish_source).',
            context_settings={
                "help_option_names": ["-h", "--help"],
                "max_content_width": 100,
                "token_normalize_func": _spelled,
            },
        )
        self.cluster = cluster


def _spelled(word: str) -> str:
    """Hyphen, underscore and case are one spelling, as in a node's flags."""
    return word.lower().replace("-", "_")


def program(cluster: dev_cluster.ClusterSpec, help: str) -> Program:
    """A program with what every service has: `serve`, `dev`, `status`."""
    made = Program(cluster, help)
    click.version_option(import_module(cluster.package).__version__, prog_name=made.name)(made)
    _add_serve(made)
    _add_dev(made)
    _add_status(made)
    return made


def urls(made: Program) -> Callable[[F], F]:
    """The option that says which nodes are asked: `url`, a tuple without a slash at the end."""
    cluster = made.cluster
    return click.option(
        "--url",
        multiple=True,
        envvar=cluster.variable("url"),
        show_envvar=True,
        callback=_urls,
        default=(cluster.url(dev_cluster.DEFAULT_PORT),),
        show_default=True,
        help="A node; give several, by commas or many times, and any of them may be down.",
    )


def access(made: Program) -> Callable[[F], F]:
    """The options for nodes that want a token, or have a private authority (see `trusted`).

    `token` is None without one. It is never an argument: those are seen by everybody on this
    machine, and stay in the shell's history."""
    variable = made.cluster.variable("token")

    def read(_: click.Context, option: click.Parameter, path: str | None) -> str | None:
        if path is None:
            return encoding.strip(os.environ.get(variable, "")) or None
        try:
            return encoding.read_stripped(Path(path)) or None
        except (OSError, ValueError) as e:
            raise click.BadParameter(getattr(e, "strerror", None) or str(e)) from None

    token = click.option(
        "--token_file",
        "token",
        callback=read,
        metavar="FILE",
        help=f"It holds the token, if nodes want one.  [default: the variable {variable}]",
    )
    authority = click.option(
        "--ca",
        envvar=made.cluster.variable("ca"),
        show_envvar=True,
        callback=_trust,
        expose_value=False,
        metavar="FILE",
        help="For https: the authority (or certificate) to trust, as PEM.",
    )
    return lambda function: token(authority(function))


def _trust(context: click.Context, _: click.Parameter, path: str | None) -> None:
    if path is not None:
        try:
            context.meta[__name__] = tls.client_context(Path(os.path.expanduser(path)))
        except OSError as e:
            raise click.BadParameter(f"{path}: {tls.describe_load_error(e)}") from None


def trusted() -> ssl.SSLContext | None:
    """Whom the running command trusts by --ca; None: the system's authorities."""
    return click.get_current_context().meta.get(__name__)


as_json = click.option(
    "--json", "as_json", is_flag=True, help="For scripts: JSON, one value a line."
)


def _urls(context: click.Context, option: click.Parameter, given: Sequence[str]) -> tuple[str, ...]:
    named = [
        url.rstrip("/")
        for each in given
        for url in _SEPARATORS.split(strip_markdown_links(each))
        if url
    ]
    scheme = context.find_root().command.cluster.scheme  # type: ignore[attr-defined]  # a Program
    found = tuple(url if "://" in url else f"{scheme}://{url}" for url in named)
    if not found or not all(url.startswith(("http://", "https://")) for url in found):
        raise click.BadParameter(f"expected {scheme}://host:port", context, option)
    return found


def answer(work: Coroutine[Any, Any, T]) -> T:
    """The result of `work`, which uses `asking`; else a line on stderr, and the end."""
    try:
        return asyncio.run(work)
    except admin_client.UnavailableError as e:
        stop(f"no node answers: {e}", AWAY)
    except admin_client.RejectedError as e:
        stop(f"refused: {e}", 1)


def stop(why: str, code: int) -> NoReturn:
    """Say why on stderr, and end with this exit code."""
    name = click.get_current_context().find_root().command.name
    terminal.echo(f"{name}: {terminal.escape(why)}", error=True)
    sys.exit(code)


def value(given: str, as_json: bool) -> Any:
    """What somebody gave as a value: a text, or JSON if he says so. Numbers stay as they are."""
    if not as_json:
        return given
    try:
        _check_json(given)
        return msgspec.Raw(msgspec.json.format(given, indent=-1))
    except (msgspec.DecodeError, UnicodeError) as e:
        raise click.UsageError(f"--json: not JSON: {e}") from None


def given(argument: str | None, name: str) -> str:
    """An argument, or where it is left out or `-` the standard input: as people save text, and
    without the end of its last line."""
    if argument is not None and argument != "-":
        return argument
    if argument is None and sys.stdin.isatty():
        raise click.UsageError(f"Missing argument '{name}'.")
    try:
        read = encoding.decode(sys.stdin.buffer.read())
    except encoding.TextError as e:
        stop(f"the standard input is {e}", 2)
    return read.removesuffix("\r\n" if read.endswith("\r\n") else "\n")


# --- what every service has -----------------------------------------------------------------------


def _add_serve(made: Program) -> None:
    @made.command(
        "serve",
        cls=AsGiven,
        add_help_option=False,
        short_help="Run one node; takes the flags of main.py.",
    )
    @click.pass_context
    def _serve(context: click.Context) -> None:
        sys.exit(process.serve(made.cluster.package, context.args))


def _add_dev(made: Program) -> None:
    cluster = made.cluster

    @made.command(
        "dev",
        context_settings={"ignore_unknown_options": True},
        short_help="Start a whole cluster on this machine, in this terminal.",
    )
    @click.option(
        "--port",
        default=dev_cluster.DEFAULT_PORT,
        show_default=True,
        type=click.IntRange(1024, 65_000),
        help="First port; the next free hundred is taken if it is in use.",
    )
    @click.option(
        "--nodes",
        default=cluster.count,
        show_default=True,
        type=click.IntRange(*cluster.count_range),
        help="How many.",
    )
    @click.option(
        "--data",
        default=f"data/{cluster.command}",
        show_default=True,
        type=click.Path(file_okay=False),
        help="Folder for what they keep.",
    )
    @click.argument("flags", nargs=-1, type=click.UNPROCESSED)
    def _dev(port: int, nodes: int, data: str, flags: tuple[str, ...]) -> None:
        """Start a whole cluster on this machine, in this terminal, until Ctrl-C.

        FLAGS are given to each node: see `serve --help`. A node that is killed starts again."""
        sys.exit(dev_cluster.run(cluster, port, nodes, data, flags))


def _add_status(made: Program) -> None:
    @made.command("status", short_help="Which nodes are ready, and why others are not.")
    @urls(made)
    @as_json
    def _status(url: tuple[str, ...], as_json: bool) -> None:
        """Which nodes are ready, and why others are not. Exit code 0 if all are."""

        async def ask() -> list[str | None]:
            async with aiohttp.ClientSession() as session:
                return list(
                    await asyncio.gather(*(admin_client.not_ready_reason(session, u) for u in url))
                )

        reasons = asyncio.run(ask())
        rows = [
            {"url": each, "ready": reason is None, "reason": reason}
            for each, reason in zip(url, reasons, strict=True)
        ]
        terminal.print_table(("url", "ready", "reason"), rows, always_json=as_json)
        sys.exit(0 if not any(reasons) else 1)
