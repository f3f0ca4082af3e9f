"""Names that identify a function or a class in every process of a program.

The name is the module's import name and the qualified name. A script counts as the module that it
would be if it were imported, so `python invoices.py` and `import invoices` share results.

Some objects have no such name. A closure, a lambda or a bound method has the same name as others
that capture different values, and so does a class that a function has created. Code without a file,
as in a notebook, has no module name.
"""

import inspect
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from itertools import takewhile
from pathlib import Path
from typing import Any, Final

LOCALS: Final = "<locals>"
_SCRIPT_MODULES: Final = ("__main__", "__mp_main__")  # The second is a child of multiprocessing.


def _function_name(function: Callable[..., Any]) -> str:
    """Return the name of a function, or raise `TypeError` if it has none that identifies it."""
    name = getattr(function, "__qualname__", None)
    if name is None or "<lambda>" in name:
        raise TypeError(f"a {'lambda' if name else type(function).__qualname__} has no name")
    inner = inspect.unwrap(function, stop=_is_bound)
    if _is_bound(inner):
        raise TypeError(f"{name} is a bound method")
    # An annotation that refers to a local class is a closure too.
    parts = (function, inner, getattr(inner, "__annotate__", None))
    if LOCALS in name and any(getattr(part, "__closure__", None) for part in parts):
        raise TypeError(f"{name} is a closure")
    return _add_module_name(function, getattr(inner, "__globals__", {}))


def method_name(cls: type, method: Callable[..., Any]) -> str:
    """Return the name of a method of `cls`, or raise `TypeError` with advice."""
    with _recommend_prefix():
        return f"{class_name(cls)}.{method.__qualname__.rpartition('.')[2]}"


@cache
def class_name(cls: type) -> str:
    """Return the name of a class, or raise `TypeError`. Built-ins have no module part."""
    if find_class(cls.__module__, cls.__qualname__) is not cls:
        raise TypeError(f"the class {cls.__qualname__} cannot be imported by its name")
    return _add_module_name(cls, vars(sys.modules[cls.__module__])).removeprefix("builtins.")


def find_class(module: str, qualified_name: str) -> Any:
    """Return a class of a module that is already imported, or None."""
    holder: Any = sys.modules.get(module)
    for name in qualified_name.split("."):
        holder = getattr(holder, "__dict__", {}).get(name)  # Bypass lazy module attributes.
    return holder if isinstance(holder, type) else None


def _is_bound(function: Any) -> bool:
    receiver = getattr(function, "__self__", None)
    return receiver is not None and not inspect.ismodule(receiver)


def _add_module_name(definition: Any, module_globals: Mapping[str, Any]) -> str:
    module = definition.__module__
    if module in _SCRIPT_MODULES:  # `python -m` records the import name.
        module = getattr(module_globals.get("__spec__"), "name", module)
    if module in _SCRIPT_MODULES:
        module = _script_name(module_globals) or module
    if module in _SCRIPT_MODULES:
        raise TypeError(f"{definition.__qualname__} is not in an importable file")
    return f"{module}.{definition.__qualname__}"


def _script_name(module_globals: Mapping[str, Any]) -> str | None:
    """Return the import name of a script, including its packages, or None if it has no file."""
    # Python deletes `__file__` at the end of the script, although its threads may still be running.
    file = module_globals.get("__file__") or getattr(module_globals.get("__loader__"), "path", "")
    path = Path(file).resolve()
    if not path.is_file():
        return None
    packages = takewhile(lambda folder: (folder / "__init__.py").is_file(), path.parents)
    return ".".join([*reversed([package.name for package in packages]), path.stem])


class NameRegistry:
    """The names of one cache's memoized functions.

    It detects two definitions of one name in a module, and two wrappers of one function.
    """

    def __init__(self) -> None:
        # By name: the execution of the module, which a reload replaces, and the definition.
        self._definitions: dict[str, tuple[object, object]] = {}

    def register(self, function: Callable[..., Any]) -> str:
        """Return the name of `function`, or raise `TypeError` if another function may have it."""
        inner = inspect.unwrap(function)
        module_globals = getattr(inner, "__globals__", {})
        execution = module_globals.get("__spec__") or module_globals
        # Each call of a factory creates another function from the same code.
        definition = getattr(function, "__code__", function) if function is inner else function
        with _recommend_prefix():
            name = _function_name(function)
            earlier_execution, earlier_definition = self._definitions.get(name, (None, None))
            if earlier_execution is execution and earlier_definition != definition:
                raise TypeError(f"{name} is the name of another memoized function")
        self._definitions[name] = execution, definition
        return name


@contextmanager
def _recommend_prefix() -> Iterator[None]:
    try:
        yield
    except TypeError as e:
        raise TypeError(
            f"memoize: {e}: to keep its results apart from those of other functions, pass a "
            '`prefix=` that also names every value that it captures, as in prefix=f"load:{table}"'
        ) from None
