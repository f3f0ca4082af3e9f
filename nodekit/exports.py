"""The lazy exports of a service's package, which let a node start without loading the client."""

from importlib import import_module


def import_from_client(package: str, name: str) -> object:
    """Return a name that a package exports from its `client`."""
    # A test may have removed the package from `sys.modules`.
    if name not in import_module(package).__all__:
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return getattr(import_module(f"{package}.client"), name)


def list_names(package: str) -> list[str]:
    """Return a package's names for `dir`, including the exports that are not imported yet."""
    return sorted({*vars(import_module(package)), *import_module(package).__all__})
