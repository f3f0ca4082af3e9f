"""Cache keys for memoized calls, which have the form `name:arguments`.

The name is the function's own (see `names.py`), unless `prefix=` overrides it. A method's name uses
the class of the instance rather than the class that defines the method.

The arguments are written as canonical text (see `arguments.py`) in the order of the signature, with
defaults filled in. `key=` replaces that text. A part is replaced by its 128-bit BLAKE2 hash if it
is too long, or if a node might reject a key that contains it.
"""

import annotationlib
import inspect
from collections.abc import Callable
from functools import cached_property
from hashlib import blake2b
from typing import Any, Final

import msgspec

from mesi_cache.client.memoize.arguments import (
    SCALARS,
    ExpectedTypes,
    are_plain,
    canonical_text,
    expected_types,
    expects_plain_json,
)
from mesi_cache.client.memoize.fields import resolve_annotations
from mesi_cache.client.memoize.names import LOCALS, NameRegistry, class_name, method_name
from mesi_cache.core.stored_form import is_safe_path

MAX_ARGUMENTS_BYTES: Final = 200
MAX_PREFIX_BYTES: Final = 55


class CallKeys:
    """A callable that maps the arguments of one function to a cache key."""

    def __init__(
        self,
        function: Callable[..., Any],
        prefix: str | None,
        key_function: Callable[..., str] | None,
        names: NameRegistry,
    ) -> None:
        self._name = prefix or names.register(function)
        self._name_part = _to_key_part(self._name, MAX_PREFIX_BYTES)
        self.generation_key = f"memoize:generation:{self._name_part}"
        self._name_parts: dict[type, str] = {}  # For a method: one per class.
        self._has_prefix = bool(prefix)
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
        self._fast_path_arity = -1  # Argument count that allows plain JSON, or -1 if none.

    def __call__(self, *args: Any, **kwargs: Any) -> str:
        """Return the cache key for a call with these arguments."""
        name_part = self._method_name_part(args) if self.is_method else self._name_part
        if (
            len(args) == self._fast_path_arity
            and not kwargs
            and (SCALARS.issuperset(map(type, args)) or are_plain(args))
        ):
            text = msgspec.json.encode(args).decode()
        else:
            text = self._arguments_text(args, kwargs)
        return f"{name_part}:{_to_key_part(text, MAX_ARGUMENTS_BYTES)}"

    def _arguments_text(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        if self._key_function is not None:
            text = self._key_function(*args, **kwargs)
            if not isinstance(text, str):
                raise TypeError(
                    f"memoize: {self._name}: `key=` returned {text!r}, which is not a string"
                )
            return text
        expectations = self._expectations
        is_positional = (
            self._has_only_regular_parameters and not kwargs and len(args) == len(expectations)
        )
        # This raises the usual error for a wrong call, which `key=` would not fix.
        bound = None if is_positional else self._signature.bind(*args, **kwargs)
        try:
            if bound is not None:
                return self._encode_bound(bound)
            return f"[{','.join(map(canonical_text, args, expectations.values(), strict=True))}]"
        except (TypeError, ValueError, RecursionError) as e:
            raise TypeError(
                f"memoize: {self._name}: {e}; pass `key=`, a function that returns a string for "
                "the arguments"
            ) from None

    @cached_property
    def _expectations(self) -> dict[str, ExpectedTypes]:
        """The expected types of each parameter.

        They are resolved at the first call, because annotations may name classes defined later.
        """
        hints = resolve_annotations(inspect.unwrap(self._function))
        names = self._signature.parameters
        expectations = {name: expected_types(hints.get(name, Any)) for name in names}
        if self._has_only_regular_parameters and all(
            map(expects_plain_json, expectations.values())
        ):
            self._fast_path_arity = len(expectations)
        return expectations

    def _encode_bound(self, bound: inspect.BoundArguments) -> str:
        bound.apply_defaults()
        positional: list[str] = []
        named: dict[str, str] = {}
        for name, value in bound.arguments.items():
            expected = self._expectations[name]
            match self._signature.parameters[name].kind:
                case inspect.Parameter.VAR_POSITIONAL:
                    positional += [canonical_text(argument, expected) for argument in value]
                case inspect.Parameter.KEYWORD_ONLY:
                    # The function cannot observe the order of these, unlike that of `**kwargs`.
                    named = dict(sorted({**named, name: canonical_text(value, expected)}.items()))
                case inspect.Parameter.VAR_KEYWORD:
                    named |= {key: canonical_text(item, expected) for key, item in value.items()}
                case _:
                    positional.append(canonical_text(value, expected))
        if named or (self._kwargs_are_ambiguous and positional and positional[-1].startswith("{")):
            texts = (f"{canonical_text(name)}:{text}" for name, text in named.items())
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
            defined_in = (function.__module__, function.__qualname__.rpartition(".")[0])
            bases = {(base.__module__, base.__qualname__): base for base in cls.__mro__}
            if defined_in not in bases:
                raise TypeError(
                    f"memoize: {function.__qualname__} received {args[0]!r} as its instance: call "
                    "the method, `key` and `invalidate` on an instance, and put @classmethod "
                    "below the decorator"
                )
            try:
                class_name(bases[defined_in])
            except TypeError:  # The prefix identifies the method's class, which needs no tag then.
                receiver = next(iter(self._signature.parameters))
                self._expectations[receiver] = ExpectedTypes(object=bases[defined_in])
            name = self._name if self._has_prefix else method_name(cls, function)
            name_part = self._name_parts[cls] = _to_key_part(name, MAX_PREFIX_BYTES)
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
        and not outer_scope.endswith(LOCALS)
        and not inspect.ismethod(function)
        and first_parameter in ("self", "cls")
    )


def _to_key_part(text: str, max_bytes: int) -> str:
    """Return `text` if every node accepts it in a key and it cannot be a hash, or else its hash."""
    data = text.encode()
    if len(data) <= max_bytes and "\x00" not in text and text[:1] != "#" and is_safe_path(text):
        return text
    return "#" + blake2b(data, digest_size=16).hexdigest()
