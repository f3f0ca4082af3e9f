"""Cache keys for memoized calls, which have the form `name:arguments`.

The name is the function's module and qualified name, unless `prefix=` overrides it. In two cases
that does not identify the function, so the name is extended:

* For a nested function, it includes the immutable values in its closure. `loader("users")` and
  `loader("orders")` thus return functions with different names.
* For a method, it uses the class of the instance rather than the class that defines the method. For
  a class defined inside a function, it also includes the class's immutable attributes.

Values that cannot be compared across processes, such as a database connection, are left out. Two
functions that differ only in such a value would share their results, so memoizing the second one on
the same node raises TypeError. After the first has been garbage collected, another function can
reuse its name and results, unless its closure visibly holds different data.

The arguments are written as canonical text (see `arguments.py`) in the order of the signature, with
defaults filled in. `key=` replaces that text. Text longer than 200 bytes is replaced by its 128-bit
BLAKE2 hash.
"""

from __future__ import annotations

import gc
import inspect
import types
import weakref
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from hashlib import blake2b
from pathlib import PurePath
from typing import Any, Final

import msgspec

from mesi_cache.memoize.arguments import (
    SCALARS,
    Place,
    Unspeakable,
    annotated,
    are_plain,
    means_json,
    place,
    qualified,
    spell,
)

MAX_ARGUMENTS_BYTES: Final = 200
MAX_PREFIX_BYTES: Final = 55
MOST_NAMES: Final = 1_000  # Bounded, because a program may create a function per request.

_encode = msgspec.json.Encoder().encode
_INSIDE: Final = "<locals>"


class CallKeys:
    """A callable that maps the arguments of one function to a cache key."""

    def __init__(
        self, function: Callable[..., Any], prefix: str | None, given: Callable[..., str] | None
    ) -> None:
        self._name = prefix or name_of(function)
        self._head = _short(self._name)
        self._heads: dict[type, str] = {}  # For a method: one per class.
        self._renamed = prefix is not None
        self._function = function
        self._given = given
        self._signature = inspect.signature(function)
        self.is_method = is_method(function)
        kinds = [each.kind for each in self._signature.parameters.values()]
        plain = inspect.Parameter.POSITIONAL_OR_KEYWORD
        self._all_plain = all(kind is plain for kind in kinds)
        # Only with this signature could keyword arguments be confused with a trailing positional
        # dict.
        self._ambiguous = (
            inspect.Parameter.VAR_POSITIONAL in kinds
            and inspect.Parameter.VAR_KEYWORD in kinds
            and inspect.Parameter.KEYWORD_ONLY not in kinds
        )
        # Resolved at the first call, because annotations may refer to names defined later.
        self._places: dict[str, Place] | None = None
        self._in_order: tuple[Place, ...] | None = None  # For positional calls.
        self._json_count = -1  # Argument count at which plain JSON can be used.

    def __call__(self, *args: Any, **kwargs: Any) -> str:
        """Return the cache key for a call with these arguments."""
        head = self._head_for(args) if self.is_method else self._head
        if (
            len(args) == self._json_count
            and not kwargs
            and (SCALARS.issuperset(map(type, args)) or are_plain(args))
        ):
            text = _encode(args)
        else:
            text = self._text(args, kwargs).encode()
        if len(text) > MAX_ARGUMENTS_BYTES or b"\x00" in text:
            return f"{head}:#{_hash(text)}"
        return f"{head}:{text.decode()}"

    def _text(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        if self._given is not None:
            text = self._given(*args, **kwargs)
            if not isinstance(text, str):
                raise TypeError(
                    f"memoize: {self._name}: `key=` returned {text!r}, which is not a string"
                )
            return text
        places = self._places
        if places is None:
            places = self._places = self._look_up_places()
        try:
            if self._in_order is not None and not kwargs and len(args) == len(self._in_order):
                return f"[{','.join(map(spell, args, self._in_order))}]"
            return self._bound(args, kwargs, places)
        except (Unspeakable, RecursionError) as e:
            raise TypeError(
                f"memoize: {self._name}: {e}; pass `key=`, a function that returns a string for "
                "the arguments"
            ) from None

    def _look_up_places(self) -> dict[str, Place]:
        hints = annotated(inspect.unwrap(self._function))
        names = self._signature.parameters
        places = {name: place(hints.get(name, Any)) for name in names}
        if self._all_plain:
            self._in_order = tuple(places.values())
            if all(map(means_json, self._in_order)):
                self._json_count = len(self._in_order)
        return places

    def _bound(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], places: dict[str, Place]
    ) -> str:
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        positional: list[str] = []
        named: dict[str, str] = {}
        for name, value in bound.arguments.items():
            here = places[name]
            match self._signature.parameters[name].kind:
                case inspect.Parameter.VAR_POSITIONAL:
                    positional += [spell(each, here) for each in value]
                case inspect.Parameter.VAR_KEYWORD:
                    named |= {each: spell(value[each], here) for each in value}
                case inspect.Parameter.KEYWORD_ONLY:
                    named[name] = spell(value, here)
                case _:
                    positional.append(spell(value, here))
        if named or (self._ambiguous and positional and positional[-1].startswith("{")):
            texts = (f"{_encode(name).decode()}:{named[name]}" for name in sorted(named))
            positional.append(f"{{{','.join(texts)}}}")
        return f"[{','.join(positional)}]"

    def _head_for(self, args: tuple[Any, ...]) -> str:
        """Return the name part of a method's key, based on the class of its receiver."""
        if not args:
            raise TypeError(f"memoize: {self._name}: called without an instance")
        kind = args[0] if isinstance(args[0], type) else type(args[0])
        head = self._heads.get(kind)
        if head is None:
            function = self._function
            defined_in = function.__qualname__.rpartition(".")[0]
            if not any(
                each.__qualname__ == defined_in and each.__module__ == function.__module__
                for each in kind.__mro__
            ):
                raise TypeError(
                    f"memoize: {function.__qualname__} received {args[0]!r} as its instance: call "
                    "the method, `key` and `invalidate` on an instance, and put @classmethod "
                    "below the decorator"
                )
            name = self._name if self._renamed else _of_class(kind, function)
            head = self._heads[kind] = _short(name)
        return head


def is_method(function: Callable[..., Any]) -> bool:
    """Return whether `function` is an unbound method that takes `self` or `cls`."""
    outer = getattr(function, "__qualname__", "").rpartition(".")[0]
    first = next(iter(inspect.signature(function).parameters), "")
    return (
        bool(outer)
        and not outer.endswith(_INSIDE)
        and not inspect.ismethod(function)
        and first in ("self", "cls")
    )


def name_of(function: Callable[..., Any]) -> str:
    """Return a name that identifies `function` in every process of the program.

    Raises:
        TypeError: The callable has no qualified name.
    """
    if not hasattr(function, "__qualname__"):
        raise TypeError(f"memoize: {function!r} has no qualified name: pass `prefix=`")
    if inspect.ismethod(function):
        owner = function.__self__
        name = _of_class(owner if isinstance(owner, type) else type(owner), function)
    else:
        name = f"{function.__module__}.{function.__qualname__}"
    if _INSIDE in function.__qualname__ or inspect.ismethod(function):
        name += _texts(_surroundings(function))
    return name


def _of_class(kind: type, function: Callable[..., Any]) -> str:
    name = f"{kind.__module__}.{kind.__qualname__}.{function.__qualname__.rpartition('.')[2]}"
    return name + _attributes(kind) if _INSIDE in kind.__qualname__ else name


def _attributes(holder: Any) -> str:
    """Return the text of the public attributes of `holder` that have immutable values."""
    own = getattr(holder, "__dict__", {}).items()
    public = [(n, v) for n, v in own if not n.startswith("_") and not inspect.isfunction(v)]
    return _texts(public)


def _texts(variables: Iterable[tuple[str, Any]]) -> str:
    known = sorted({(name, text) for name, value in variables if (text := _plain(value))})
    return f"{{{','.join(f'{name}={text}' for name, text in known)}}}" if known else ""


def _surroundings(function: Any, seen: frozenset[int] = frozenset()) -> Iterator[tuple[str, Any]]:
    """Yield the closure variables and bound instance of `function`, recursively."""
    if id(function) in seen:
        return
    seen |= {id(function)}
    if inspect.ismethod(function):
        if not isinstance(function.__self__, type):  # A class is already part of the name.
            yield "self", function.__self__
        function = function.__func__
    code, cells = getattr(function, "__code__", None), getattr(function, "__closure__", None)
    for name, cell in zip(code.co_freevars if code else (), cells or (), strict=False):
        try:
            value = cell.cell_contents
        except ValueError:
            continue  # Not assigned yet. Usually this is the function itself.
        if name != "__class__":  # Added by the compiler for super().
            yield name, value
        if isinstance(value, types.FunctionType | types.MethodType):
            yield from _surroundings(value, seen)


def _plain(value: Any) -> str:
    """Return the text of an immutable value, or "" for any other value."""
    if value is None:
        return ""  # Usually a placeholder for a value that is assigned later.
    if isinstance(value, types.ModuleType):
        return value.__name__
    if isinstance(value, types.FunctionType):
        if value.__name__ != "<lambda>":
            return qualified(value)
        code = value.__code__  # All lambdas have the same name, so identify them by their code.
        does = (code.co_code, code.co_names, [_plain(each) for each in code.co_consts])
        return f"lambda#{_hash(_encode(does))}"
    if isinstance(value, PurePath):
        return _plain(str(value))
    try:
        hash(value)
        return spell(value)
    except (TypeError, RecursionError, UnicodeEncodeError):
        return ""


@dataclass(frozen=True, slots=True)
class _Maker:
    """The properties that distinguish two functions with the same name in one process."""

    code: object
    source: tuple[str, object]  # The file, and the ID of one execution of it.
    surroundings: frozenset[tuple[str, str | int]]


class _Data:
    """The content of a captured variable at the time when its function was memoized."""

    def __init__(self, value: Any) -> None:
        self._text = _shown(value)
        self.tells = self._text not in ("", "[]", "{}")  # Empty ones get filled later.
        self._value: Callable[[], Any]
        try:
            self._value = weakref.ref(value)
        except TypeError:  # Lists and dicts do not support weak references.
            self._value = lambda: value

    def differs_from(self, value: Any) -> bool:
        return value is not self._value() and _shown(value) != self._text


def _shown(value: Any) -> str:
    """Return a best-effort text for the current content of a possibly mutable value."""
    try:
        return _plain(value) or ("" if value is None else spell(value))
    except (TypeError, RecursionError, UnicodeEncodeError):
        return _attributes(value)


class Names:
    """The names of the memoized functions on one node, used to detect collisions.

    The name of a garbage-collected function can be reused by a function with the same data.
    """

    def __init__(self) -> None:
        self._users: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
        self._makers: weakref.WeakKeyDictionary[Any, _Maker] = weakref.WeakKeyDictionary()
        self._data: dict[tuple[str, object], dict[str, _Data]] = {}

    def take(self, name: str, function: Callable[..., Any], memoized: Any) -> None:
        """Register `memoized` under `name`, or raise TypeError if another function has it."""
        maker = _maker(function)
        if self._is_taken(name, maker):
            gc.collect()  # The other function may be garbage in a reference cycle.
        variables = dict(_surroundings(function))
        earlier = self._data.get((name, maker.source), {})
        if self._is_taken(name, maker) or any(
            data.differs_from(variables[each])
            for each, data in earlier.items()
            if each in variables
        ):
            raise TypeError(
                f"memoize: a different function named {name} is already memoized and may return "
                "other results: give each its own `prefix=`"
            )
        if not earlier:
            self._data[name, maker.source] = {
                each: data for each, value in variables.items() if (data := _Data(value)).tells
            }
            if len(self._data) > MOST_NAMES:
                del self._data[next(iter(self._data))]
        self._users[name] = memoized
        self._makers[memoized] = maker

    def _is_taken(self, name: str, maker: _Maker) -> bool:
        earlier = self._users.get(name)
        if earlier is None:
            return False
        before = self._makers[earlier]
        return before.source == maker.source and before != maker


def _maker(function: Callable[..., Any]) -> _Maker:
    inner = inspect.unwrap(function)
    code = getattr(inner, "__code__", inner)
    # Reloading a module or rerunning a notebook cell redefines a function without a conflict.
    execution = id(getattr(inner, "__globals__", {}).get("__spec__"))
    return _Maker(
        code,
        (getattr(code, "co_filename", ""), execution),
        frozenset((name, _plain(value) or id(value)) for name, value in _surroundings(function)),
    )


def _short(name: str) -> str:
    return name if len(name.encode()) <= MAX_PREFIX_BYTES else "#" + _hash(name.encode())


def _hash(text: bytes) -> str:
    return blake2b(text, digest_size=16).hexdigest()
