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

import annotationlib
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
    ExpectedTypes,
    UnsupportedArgumentError,
    are_plain,
    canonical_text,
    expected_types,
    expects_plain_json,
    qualified_name,
    resolve_annotations,
)

MAX_ARGUMENTS_BYTES: Final = 200
MAX_PREFIX_BYTES: Final = 55
MAX_TRACKED_NAMES: Final = 1_000  # Bounded, because a program may create a function per request.

_LOCALS: Final = "<locals>"


class CallKeys:
    """A callable that maps the arguments of one function to a cache key."""

    def __init__(
        self,
        function: Callable[..., Any],
        prefix: str | None,
        key_function: Callable[..., str] | None,
    ) -> None:
        self._name = prefix or function_name(function)
        self._name_part = _shorten(self._name)
        self.generation_key = f"memoize:generation:{self._name_part}"
        self._name_parts: dict[type, str] = {}  # For a method: one per class.
        self._has_prefix = prefix is not None
        self._function = function
        self._key_function = key_function
        self._signature = _signature(function)
        self.is_method = is_method(function)
        kinds = [parameter.kind for parameter in self._signature.parameters.values()]
        regular = inspect.Parameter.POSITIONAL_OR_KEYWORD
        self._has_only_regular_parameters = all(kind is regular for kind in kinds)
        # Only with this signature could keyword arguments be confused with a trailing positional
        # dict.
        self._kwargs_are_ambiguous = (
            inspect.Parameter.VAR_POSITIONAL in kinds
            and inspect.Parameter.VAR_KEYWORD in kinds
            and inspect.Parameter.KEYWORD_ONLY not in kinds
        )
        # Resolved at the first call, because annotations may refer to names defined later.
        self._expected: dict[str, ExpectedTypes] | None = None
        self._expected_positional: tuple[ExpectedTypes, ...] | None = None  # For positional calls.
        self._fast_path_arity = -1  # Argument count that allows plain JSON, or -1 if none.

    def __call__(self, *args: Any, **kwargs: Any) -> str:
        """Return the cache key for a call with these arguments."""
        name_part = self._method_name_part(args) if self.is_method else self._name_part
        if (
            len(args) == self._fast_path_arity
            and not kwargs
            and (SCALARS.issuperset(map(type, args)) or are_plain(args))
        ):
            text = msgspec.json.encode(args)
        else:
            text = self._arguments_text(args, kwargs).encode()
        if len(text) > MAX_ARGUMENTS_BYTES or b"\x00" in text:
            return f"{name_part}:#{_hash(text)}"
        return f"{name_part}:{text.decode()}"

    def _arguments_text(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        if self._key_function is not None:
            text = self._key_function(*args, **kwargs)
            if not isinstance(text, str):
                raise TypeError(
                    f"memoize: {self._name}: `key=` returned {text!r}, which is not a string"
                )
            return text
        expectations = self._expected
        if expectations is None:
            expectations = self._expected = self._resolve_expected_types()
        try:
            if (
                self._expected_positional is not None
                and not kwargs
                and len(args) == len(self._expected_positional)
            ):
                texts = map(canonical_text, args, self._expected_positional, strict=True)
                return f"[{','.join(texts)}]"
            return self._bind_and_encode(args, kwargs, expectations)
        except (UnsupportedArgumentError, RecursionError) as e:
            raise TypeError(
                f"memoize: {self._name}: {e}; pass `key=`, a function that returns a string for "
                "the arguments"
            ) from None

    def _resolve_expected_types(self) -> dict[str, ExpectedTypes]:
        hints = resolve_annotations(inspect.unwrap(self._function))
        names = self._signature.parameters
        expectations = {name: expected_types(hints.get(name, Any)) for name in names}
        if self._has_only_regular_parameters:
            self._expected_positional = tuple(expectations.values())
            if all(map(expects_plain_json, self._expected_positional)):
                self._fast_path_arity = len(self._expected_positional)
        return expectations

    def _bind_and_encode(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], expectations: dict[str, ExpectedTypes]
    ) -> str:
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        positional: list[str] = []
        named: dict[str, str] = {}
        for name, value in bound.arguments.items():
            expected = expectations[name]
            match self._signature.parameters[name].kind:
                case inspect.Parameter.VAR_POSITIONAL:
                    positional += [canonical_text(argument, expected) for argument in value]
                case inspect.Parameter.VAR_KEYWORD:
                    named |= {
                        argument: canonical_text(value[argument], expected) for argument in value
                    }
                case inspect.Parameter.KEYWORD_ONLY:
                    named[name] = canonical_text(value, expected)
                case _:
                    positional.append(canonical_text(value, expected))
        if named or (self._kwargs_are_ambiguous and positional and positional[-1].startswith("{")):
            texts = (
                f"{msgspec.json.encode(name).decode()}:{named[name]}" for name in sorted(named)
            )
            positional.append(f"{{{','.join(texts)}}}")
        return f"[{','.join(positional)}]"

    def _method_name_part(self, args: tuple[Any, ...]) -> str:
        """Return the name part of a method's key, based on the class of its receiver."""
        if not args:
            raise TypeError(f"memoize: {self._name}: called without an instance")
        cls = args[0] if isinstance(args[0], type) else type(args[0])
        name_part = self._name_parts.get(cls)
        if name_part is None:
            function = self._function
            defined_in = function.__qualname__.rpartition(".")[0]
            if not any(
                base.__qualname__ == defined_in and base.__module__ == function.__module__
                for base in cls.__mro__
            ):
                raise TypeError(
                    f"memoize: {function.__qualname__} received {args[0]!r} as its instance: call "
                    "the method, `key` and `invalidate` on an instance, and put @classmethod "
                    "below the decorator"
                )
            name = self._name if self._has_prefix else _method_name(cls, function)
            name_part = self._name_parts[cls] = _shorten(name)
        return name_part


def _signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature of `function`, even if its annotations name classes defined later."""
    return inspect.signature(function, annotation_format=annotationlib.Format.FORWARDREF)


def is_method(function: Callable[..., Any]) -> bool:
    """Return whether `function` is an unbound method that takes `self` or `cls`."""
    outer_scope = getattr(function, "__qualname__", "").rpartition(".")[0]
    first_parameter = next(iter(_signature(function).parameters), "")
    return (
        bool(outer_scope)
        and not outer_scope.endswith(_LOCALS)
        and not inspect.ismethod(function)
        and first_parameter in ("self", "cls")
    )


def function_name(function: Callable[..., Any]) -> str:
    """Return a name that identifies `function` in every process of the program.

    Raises:
        TypeError: The callable has no qualified name.
    """
    if not hasattr(function, "__qualname__"):
        raise TypeError(f"memoize: {function!r} has no qualified name: pass `prefix=`")
    if inspect.ismethod(function):
        owner = function.__self__
        name = _method_name(owner if isinstance(owner, type) else type(owner), function)
    else:
        name = f"{function.__module__}.{function.__qualname__}"
    if _LOCALS in function.__qualname__ or inspect.ismethod(function):
        name += _variables_text(_captured_variables(function))
    return name


def _method_name(cls: type, function: Callable[..., Any]) -> str:
    name = f"{cls.__module__}.{cls.__qualname__}.{function.__qualname__.rpartition('.')[2]}"
    return name + _attributes_text(cls) if _LOCALS in cls.__qualname__ else name


def _attributes_text(holder: Any) -> str:
    """Return the text of the public attributes of `holder` that have immutable values."""
    attributes = getattr(holder, "__dict__", {}).items()
    public = [
        (name, value)
        for name, value in attributes
        if not name.startswith("_") and not inspect.isfunction(value)
    ]
    return _variables_text(public)


def _variables_text(variables: Iterable[tuple[str, Any]]) -> str:
    """Return the immutable values among `variables` as `{name=text,...}`, or "" if none."""
    entries = sorted(
        {(name, text) for name, value in variables if (text := _immutable_text(value))}
    )
    return f"{{{','.join(f'{name}={text}' for name, text in entries)}}}" if entries else ""


def _captured_variables(
    function: Any, seen: frozenset[int] = frozenset()
) -> Iterator[tuple[str, Any]]:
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
            yield from _captured_variables(value, seen)


def _immutable_text(value: Any) -> str:
    """Return the text of an immutable value, or "" for any other value."""
    if value is None:
        return ""  # Usually a placeholder for a value that is assigned later.
    if isinstance(value, types.ModuleType):
        return value.__name__
    if isinstance(value, types.FunctionType):
        if value.__name__ != "<lambda>":
            return qualified_name(value)
        code = value.__code__  # All lambdas have the same name, so identify them by their code.
        fingerprint = (
            code.co_code,
            code.co_names,
            [_immutable_text(constant) for constant in code.co_consts],
        )
        return f"lambda#{_hash(msgspec.json.encode(fingerprint))}"
    if isinstance(value, PurePath):
        return _immutable_text(str(value))
    try:
        hash(value)
        return canonical_text(value)
    except TypeError, RecursionError, UnicodeEncodeError:
        return ""


@dataclass(frozen=True, slots=True)
class _FunctionIdentity:
    """The properties that distinguish two functions with the same name in one process."""

    code: object
    source: tuple[str, object]  # The file, and the ID of one execution of it.
    captured: frozenset[tuple[str, str | int]]


class _VariableSnapshot:
    """The content of a captured variable at the time when its function was memoized."""

    def __init__(self, value: Any) -> None:
        self._text = _snapshot_text(value)
        # An empty container may be filled later, so its content does not identify the function.
        self.is_informative = self._text not in ("", "[]", "{}")
        self._value: Callable[[], Any]
        try:
            self._value = weakref.ref(value)
        except TypeError:  # Lists and dicts do not support weak references.
            self._value = lambda: value

    def differs_from(self, value: Any) -> bool:
        """Return whether `value` is another object with different content than the snapshot."""
        return value is not self._value() and _snapshot_text(value) != self._text


def _snapshot_text(value: Any) -> str:
    """Return a best-effort text for the current content of a possibly mutable value."""
    try:
        return _immutable_text(value) or ("" if value is None else canonical_text(value))
    except TypeError, RecursionError, UnicodeEncodeError:
        return _attributes_text(value)


class NameRegistry:
    """The names of the memoized functions on one node, used to detect collisions.

    The name of a garbage-collected function can be reused by a function with the same data.
    """

    def __init__(self) -> None:
        self._functions: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
        self._identities: weakref.WeakKeyDictionary[Any, _FunctionIdentity] = (
            weakref.WeakKeyDictionary()
        )
        self._snapshots: dict[tuple[str, object], dict[str, _VariableSnapshot]] = {}

    def register(self, name: str, function: Callable[..., Any], memoized: Any) -> None:
        """Register `memoized` under `name`, or raise TypeError if another function has it."""
        identity = _identify(function)
        if self._is_taken(name, identity):
            gc.collect()  # The other function may be garbage in a reference cycle.
        variables = dict(_captured_variables(function))
        earlier_snapshots = self._snapshots.get((name, identity.source), {})
        if self._is_taken(name, identity) or any(
            snapshot.differs_from(variables[variable])
            for variable, snapshot in earlier_snapshots.items()
            if variable in variables
        ):
            raise TypeError(
                f"memoize: a different function named {name} is already memoized and may return "
                "other results: give each its own `prefix=`"
            )
        if not earlier_snapshots:
            self._snapshots[name, identity.source] = {
                variable: snapshot
                for variable, value in variables.items()
                if (snapshot := _VariableSnapshot(value)).is_informative
            }
            if len(self._snapshots) > MAX_TRACKED_NAMES:
                del self._snapshots[next(iter(self._snapshots))]
        self._functions[name] = memoized
        self._identities[memoized] = identity

    def _is_taken(self, name: str, identity: _FunctionIdentity) -> bool:
        """Return whether a different function from the same run of the same file has `name`."""
        earlier = self._functions.get(name)
        if earlier is None:
            return False
        earlier_identity = self._identities[earlier]
        return earlier_identity.source == identity.source and earlier_identity != identity


def _identify(function: Callable[..., Any]) -> _FunctionIdentity:
    inner = inspect.unwrap(function)
    code = getattr(inner, "__code__", inner)
    # Reloading a module or rerunning a notebook cell redefines a function without a conflict.
    execution = id(getattr(inner, "__globals__", {}).get("__spec__"))
    return _FunctionIdentity(
        code,
        (getattr(code, "co_filename", ""), execution),
        frozenset(
            (name, _immutable_text(value) or id(value))
            for name, value in _captured_variables(function)
        ),
    )


def _shorten(name: str) -> str:
    """Return `name`, or its hash if it is longer than `MAX_PREFIX_BYTES`."""
    return name if len(name.encode()) <= MAX_PREFIX_BYTES else "#" + _hash(name.encode())


def _hash(text: bytes) -> str:
    return blake2b(text, digest_size=16).hexdigest()
