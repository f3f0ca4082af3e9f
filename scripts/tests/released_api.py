"""Describe the public Python API, so that it can be compared between releases.

To record a release, run this file with the release's packages on PYTHONPATH:

    python scripts/tests/released_api.py > scripts/tests/fixtures/released_api.json
"""

import inspect
import json
import re
from annotationlib import Format, get_annotations
from importlib import import_module

# Public modules, with the names that users import from them. None stands for `__all__`.
MODULES = {
    "lock_manager.client": None,
    "lock_manager.blocking": None,
    "lock_manager.command": "main",
    "message_queue.client": None,
    "message_queue.blocking": None,
    "message_queue.client_delivery": "Message",
    "message_queue.command": "main",
    "mesi_cache": None,
    "mesi_cache.blocking": None,
    "mesi_cache.calls": "CacheError CacheUnavailable Entry KeyReused NotAnInteger VersionMismatch",
    "mesi_cache.client": "CacheClient",
    "mesi_cache.command": "main",
    "mesi_cache.library": None,
    "mesi_cache.memoize": None,
    "secure_store.blocking": None,
    "secure_store.client": "Change Conflict Entry Forbidden NewToken NotFound Refused SecureClient "
    "SecureError Trust Unauthenticated Unavailable Untrusted Written",
    "secure_store.command": "main",
    "secure_store.outcomes": "Conflict Entry NotFound Refused SecureError Written",
    "secure_store.trust": "Trust",
    "testkit.checkers": None,
    "testkit.checkers.linearizable": None,
    "testkit.checkers.locks": "check",
    "testkit.checkers.sets": "check",
    "testkit.checkers.total_queue": None,
    "testkit.cluster": None,
    "testkit.fixtures.clusters": "LiveCluster NotInstalled",
    "testkit.fixtures.plugin": "cache_cluster lock_cluster queue_cluster secure_cluster",
    "testkit.history": "History Operation Status",
    "testkit.sim": None,
}
# Only the library creates these objects, so their constructors are not public.
INTERNAL_CONSTRUCTORS = ("Message", "Memoized", "LiveCluster", "NodeView")
PROJECT = ("lock_manager", "message_queue", "mesi_cache", "secure_store", "testkit")


def parameters(function):
    """Return the names of a function's parameters, or an empty list for other objects."""
    if not inspect.isroutine(function):
        return []
    try:
        signature = inspect.signature(function, annotation_format=Format.FORWARDREF)
    except ValueError:  # Some built-in functions have no signature.
        return []
    # Callers cannot use the names of *args and **kwargs, so only the stars are recorded.
    stars = {inspect.Parameter.VAR_POSITIONAL: "*", inspect.Parameter.VAR_KEYWORD: "**"}
    return [stars.get(p.kind, name) for name, p in signature.parameters.items() if name != "self"]


def members(cls):
    """Map a class's public attributes, including instance attributes, to their parameters."""
    found = {}
    for base in reversed(cls.__mro__):
        if not base.__module__.startswith(PROJECT):
            continue
        names = {*vars(base), *get_annotations(base, format=Format.FORWARDREF)}
        if inspect.isfunction(vars(base).get("__init__")) and "__dataclass_fields__" not in names:
            names.update(re.findall(r"self\.(\w+)(?:: [^=]+)? =", inspect.getsource(base.__init__)))
        for name in names:
            if not name.startswith("_") or name == "__init__":
                found[name] = parameters(getattr(cls, name, None))
    if cls.__name__ in INTERNAL_CONSTRUCTORS:
        del found["__init__"]
    return found


def describe():
    """Map the dotted name of each public object and attribute to its parameter names."""
    api = {}
    for module_name, names in MODULES.items():
        module = import_module(module_name)
        for name in names.split() if names else module.__all__:
            value = getattr(module, name)
            api[f"{module_name}.{name}"] = parameters(value)
            if inspect.isclass(value):
                api |= {f"{module_name}.{name}.{key}": item for key, item in members(value).items()}
    return api


if __name__ == "__main__":
    rows = (f"{json.dumps(name)}: {json.dumps(item)}" for name, item in sorted(describe().items()))
    print("{\n" + ",\n".join(rows) + "\n}")
