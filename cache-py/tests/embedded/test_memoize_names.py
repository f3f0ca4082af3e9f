"""A memoized function's name identifies it in every process, or else it needs a prefix."""

import functools
import os
import subprocess
import sys
from pathlib import Path

import pytest

from mesi_cache.blocking import CacheClient

PROGRAM = """
import dataclasses, enum, multiprocessing, sys
from mesi_cache.blocking import CacheClient

cache = CacheClient()

@dataclasses.dataclass
class Year:
    number: int

class Repository:
    @cache.memoize(key=lambda self: "all")
    def load(self): ...

class Users(Repository): ...

@cache.memoize
def total(year): ...

def print_keys():
    print(total.key(Year(2026)), Users().load.key(), total.key({"b", "a", ("x", 1), enum.Enum}))

if __name__ == "__main__":
    if "child" in sys.argv:
        multiprocessing.get_context("spawn").Process(target=print_keys).start()
    else:
        print_keys()
"""


def run_python(folder, *args, seed=1, stdin=None):
    service = str(Path(__file__).parents[2])
    env = {**os.environ, "PYTHONHASHSEED": str(seed), "PYTHONPATH": service}
    command = [sys.executable, *args]
    return subprocess.run(
        command, cwd=folder, env=env, input=stdin, capture_output=True, text=True, check=False
    )


@pytest.mark.full
@pytest.mark.parametrize("module", ["invoices", "shop.refunds"])
def test_script_has_the_keys_of_its_module(tmp_path, module):
    script = Path(*module.split(".")).with_suffix(".py")
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").touch()
    (tmp_path / script).write_text(PROGRAM)
    commands = [
        ["-c", f"import {module}; {module}.print_keys()"],
        [str(script)],
        [str(script), "child"],
        ["-m", module],
        ["-m", "cProfile", "-o", "profile", str(script)],
    ]
    outputs = {run_python(tmp_path, *args, seed=seed).stdout for seed, args in enumerate(commands)}
    (output,) = outputs
    assert output.split()[:2] == [
        f'{module}.total:[{module}.Year({{"number":2026}})]',
        f"{module}.Users.load:all",
    ]


@pytest.mark.full
@pytest.mark.parametrize("args", [["-c", PROGRAM], ["-"]], ids=["argument", "stdin"])
def test_function_without_a_file_needs_a_prefix(tmp_path, args):
    error = run_python(tmp_path, *args, stdin=PROGRAM).stderr
    assert "is not in an importable file" in error
    assert "`prefix=`" in error


def make_loader(settings):
    def load(row):
        return settings["host"]

    return load


def make_typed_loader(name):
    class Row:
        table = name

    def load(row: Row):
        return row.table

    return load


def make_plain_loader():
    def load(row):
        return row

    return load


def retried(function):
    @functools.wraps(function)
    def wrapper(*args):
        return function(*args)

    return wrapper


def load(row):
    return row


class Table:
    def load(self, row):
        return row

    @classmethod
    def create(cls, row):
        return row


top_level_lambda = lambda row: row  # noqa: E731


@pytest.mark.parametrize(
    "function",
    [
        make_loader({"host": "test"}),
        make_typed_loader("users"),
        retried(make_loader({})),
        retried(make_plain_loader()),
        top_level_lambda,
        Table().load,
        Table.create,
        retried(Table().load),
        {"a": 1}.get,
        functools.partial(load),
    ],
)
def test_function_that_captures_values_needs_a_prefix(function):
    with pytest.raises(TypeError, match=r"`prefix=` that also names every value that it captures"):
        CacheClient().memoize(function)
    assert CacheClient().memoize(prefix="f", key=str)(function).key(1) == "f:1"


def test_function_that_captures_nothing_needs_no_prefix():
    cache = CacheClient()
    assert cache.memoize(make_plain_loader()).key(1) == cache.memoize(make_plain_loader()).key(1)
    assert cache.memoize(retried(load)).key(1) == CacheClient().memoize(load).key(1)


def test_method_of_a_local_class_needs_a_prefix():
    cache = CacheClient()

    class Model:
        @cache.memoize(key=lambda self: "all")
        def load(self): ...

    with pytest.raises(TypeError, match="prefix="):
        Model().load.key()


def test_two_wrappers_of_one_function_are_rejected():
    cache = CacheClient()
    cache.memoize(retried(load))
    with pytest.raises(TypeError, match="another memoized function"):
        cache.memoize(retried(load))


def test_two_functions_with_one_name_are_rejected_until_the_module_is_reloaded():
    """Handlers are often all named `_`."""
    module = {"__name__": "shop", "__spec__": object(), "cache": CacheClient()}
    handler = "@cache.memoize\ndef _(): return {}\n"
    exec(handler.format(1), module)  # noqa: S102 - trusted
    with pytest.raises(TypeError, match="prefix="):
        exec(handler.format(2), module)  # noqa: S102 - trusted
    module["__spec__"] = object()
    exec(handler.format(2), module)  # noqa: S102 - trusted
    assert module["_"].key() == "shop._:[]"
