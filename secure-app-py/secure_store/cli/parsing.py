"""Click classes and helpers that the admin commands share."""

import dataclasses
import difflib
import functools
import itertools
import re
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import click

from secure_store.cli.failures import exit_on_failure
from secure_store.vendor.nodekit.cli.commands import combine_options
from secure_store.vendor.nodekit.config.command_line import StrictCommand, canonical_flag
from secure_store.vendor.nodekit.system import process

type Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]

# A long flag with an optional `=value`. Word processors replace `--` with typographic dashes, so
# those are accepted too.
_FLAG = re.compile(r"[-\u2010-\u2015\u2212]{1,2}([A-Za-z][\w-]+)(=.*)?", re.DOTALL)
_NEGATIVE_NUMBER = re.compile(r"-\d+|-\d*\.\d+")


class Command(StrictCommand):
    """A command that accepts the same flag spellings as a node and shows examples in its help.

    Case, hyphens and underscores are ignored, so `--dataDir` and `--data-dir` mean `--data_dir`.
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
            return self._normalize_and_parse(ctx, args)

    def _normalize_and_parse(self, ctx: click.Context, args: list[str]) -> list[str]:
        options = [param for param in self.get_params(ctx) if isinstance(param, click.Option)]
        flags = {canonical_flag(flag): flag for option in options for flag in option.opts}
        end = args.index("--") if "--" in args else len(args)
        normalized = [_normalize_flag(arg, flags) for arg in args[:end]]
        if isinstance(self, click.Group):
            args = normalized + args[end:]
        else:
            args = _move_positionals_last(normalized, options) + args[end + 1 :]
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as e:
            if not set(ctx.help_option_names).isdisjoint(normalized):
                return super().parse_args(ctx, ["--help"])
            matches = difflib.get_close_matches(canonical_flag(e.option_name), flags, n=1)
            hint = f" (did you mean {flags[matches[0]]}?)" if matches else ""
            raise click.UsageError(f"unknown option {e.option_name}{hint}") from None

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


def _normalize_flag(arg: str, flags: dict[str, str]) -> str:
    match = _FLAG.fullmatch(arg)
    if match is None or canonical_flag(match[1]) not in flags:
        return arg
    return flags[canonical_flag(match[1])] + (match[2] or "")


def _move_positionals_last(args: Sequence[str], options: Sequence[click.Option]) -> list[str]:
    """Reorder the arguments into the flags with their values, `--`, and the positional arguments.

    This applies argparse's rules, which existing scripts rely on. Without them, click would reject
    the key `-5` as an unknown flag, and would silently take `-h` as the name in `--name -h`.

    Raises:
        click.UsageError: A flag lacks its value.
    """
    options_by_flag = {flag: option for option in options for flag in option.opts}
    flags_and_values, positionals = [], []
    for previous, arg in itertools.pairwise(["", *args, "--"]):
        option = options_by_flag.get(previous)
        is_flag = arg.partition("=")[0] in options_by_flag or _looks_like_flag(arg)
        if option is not None and not option.is_flag:
            is_value_optional = isinstance(option.flag_value, str)
            if is_flag and not is_value_optional:
                raise click.UsageError(f"option {previous} requires a value")
            flags_and_values.append(arg)
        elif is_flag:
            flags_and_values.append(arg)
        else:
            positionals.append(arg)
    return flags_and_values + positionals


def _looks_like_flag(arg: str) -> bool:
    is_text = arg == "-" or " " in arg or _NEGATIVE_NUMBER.fullmatch(arg)
    return arg.startswith("-") and not is_text
