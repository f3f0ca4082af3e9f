"""The blocking clients offer the same methods and exceptions as the asyncio clients."""

import inspect
import pydoc
import re
import typing
from importlib import import_module

import pytest

# Methods without a leading underscore that are nevertheless not part of the blocking API.
ASYNC_ONLY_METHODS = {
    "CacheNode": {"change", "changed", "cleanup_ctx", "held", "read"},
    "CacheClient": {"rows"},
    "SecureClient": {"context"},
}


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("lock_manager.client", "LockClient"),
        ("lock_manager.client", "LockHandle"),
        ("message_queue.client", "QueueClient"),
        ("mesi_cache", "CacheNode"),
        ("mesi_cache", "CacheClient"),
        ("secure_store.client", "SecureClient"),
    ],
)
def test_methods_have_same_names_and_signatures(module: str, name: str) -> None:
    async_class = getattr(import_module(module), name)
    blocking_class = getattr(import_module(f"{module.partition('.')[0]}.blocking"), name)
    for method_name, async_function in inspect.getmembers(async_class, inspect.isfunction):
        if not method_name.startswith("_") and method_name not in ASYNC_ONLY_METHODS.get(name, ()):
            blocking_function = getattr(blocking_class, method_name)
            if method_name not in ("close", "memoize"):  # These define their own signatures.
                # The return types differ for iterators.
                parameters = inspect.signature(async_function).parameters
                assert inspect.signature(blocking_function).parameters == parameters, method_name


@pytest.mark.parametrize("module", ["lock_manager.client", "message_queue.client", "mesi_cache"])
def test_exception_classes_are_shared(module: str) -> None:
    async_module = import_module(module)
    blocking_module = import_module(f"{module.partition('.')[0]}.blocking")
    for name in async_module.__all__:
        exported = getattr(async_module, name)
        if isinstance(exported, type) and issubclass(exported, Exception):
            assert getattr(blocking_module, name) is exported


CLIENTS = [
    "lock_manager.LockClient",
    "message_queue.QueueClient",
    "message_queue.Message",
    "mesi_cache.CacheClient",
    "mesi_cache.CacheNode",
    "secure_store.SecureClient",
]
BLOCKING_CLIENTS = [name.replace(".", ".blocking.") for name in CLIENTS]


@pytest.mark.parametrize("name", BLOCKING_CLIENTS)
def test_help_of_blocking_client_shows_no_asynchronous_usage(name: str) -> None:
    text = pydoc.plain(pydoc.render_doc(name))
    assert re.findall(r".*(?:\basync |\bawait |Async[GI]).*", text) == []


@pytest.mark.parametrize("name", [name for name in BLOCKING_CLIENTS if "Message" not in name])
def test_help_of_blocking_client_describes_its_arguments(name: str) -> None:
    constructor = pydoc.locate(name).__init__
    arguments = inspect.signature(constructor).parameters.keys() - {"self"}
    assert arguments
    assert [each for each in arguments if f"{each}:" not in constructor.__doc__] == []


@pytest.mark.parametrize("name", CLIENTS + BLOCKING_CLIENTS)
def test_help_describes_every_public_member(name: str) -> None:
    undocumented = [
        member.name
        for member in inspect.classify_class_attrs(pydoc.locate(name))
        if member.kind != "data" and not member.name.startswith("_")
        if not inspect.getdoc(member.object)
    ]
    assert undocumented == []


@pytest.mark.parametrize("name", CLIENTS + BLOCKING_CLIENTS)
def test_annotations_of_public_methods_resolve(name: str) -> None:
    """`inspect.signature` evaluates annotations, so it fails on a name that only mypy imports."""
    methods = inspect.getmembers(pydoc.locate(name), inspect.isfunction)
    public = [method for key, method in methods if key == "__init__" or not key.startswith("_")]
    assert len(public) > 1
    for method in public:
        assert typing.get_type_hints(method).keys() >= {"return"}, method
