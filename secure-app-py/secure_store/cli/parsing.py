"""Click classes and helpers that the admin commands share."""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import click

from secure_store.vendor.nodekit.cli.commands import combine_options
from secure_store.vendor.nodekit.config.command_line import StrictCommand
lazy from secure_store.cli.failures import exit_on_failure
lazy from secure_store.vendor.nodekit.system import process

type Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]


class Command(StrictCommand):
    """An admin command, which shows examples in its help and reports each error on one line.

    The command exits with the code that its callback returns, or as `failures.py` describes.
    A callback that returns None has succeeded.
    """

    def __init__(self, *args: Any, examples: Sequence[str] = (), **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.examples = examples

    def invoke(self, ctx: click.Context) -> NoReturn:
        """Run the command and exit."""
        with exit_on_failure():
            ctx.exit(super().invoke(ctx) or 0)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments, or exit after a usage error or `--help`."""
        if ctx.resilient_parsing:  # Tab completion passes an incomplete command line.
            return super().parse_args(ctx, args)
        with exit_on_failure():
            return super().parse_args(ctx, args)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Append the examples, using the program name that the user typed."""
        super().format_epilog(ctx, formatter)
        if self.examples:
            formatter.write("\nExamples:\n")
            for example in self.examples:
                formatter.write(f"  {example.replace('main.py', process.program)}\n")


class Group(Command, click.Group):
    """A group of commands. A missing subcommand is a usage error."""

    command_class = Command

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, no_args_is_help=False, **kwargs)


def option_group(name: str, options_class: type[Any], *options: Decorator) -> Decorator:
    """Return a decorator that adds several options and passes them as one argument.

    Args:
        name: Name of the callback's parameter that receives the options.
        options_class: A dataclass with one field for each option.
        *options: The `click.option` decorators.
    """

    def decorate(callback: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(callback)
        def wrapper(**kwargs: Any) -> Any:
            values = {f.name: kwargs.pop(f.name) for f in dataclasses.fields(options_class)}
            return callback(**{name: options_class(**values)}, **kwargs)

        return combine_options(*options)(wrapper)

    return decorate
