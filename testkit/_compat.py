"""Earlier spellings of public names, kept so that existing test suites continue to work."""

import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any, Final

# For each package, a mapping from an old name to the current name in the same package or class.
RENAMED_ATTRIBUTES: Final = {
    "testkit.cluster": {
        "CAN_LIMIT": "CAN_LIMIT_FILE_SIZE",
        "settle": "record_outcome",
        "unverified": "unverified_tls_context",
        "HttpClient.of_url": "from_url",
        "NoReply.why": "reason",
        "NodeProcess.kill_later": "kill_nowait",
        "NodeView.dials": "dial_addresses",
        "NodeView.reals": "real_addresses",
    },
    "testkit.sim": {
        "many": "run_many",
        "Damaged.why": "reason",
        "DropRule.takes": "should_drop",
        "World.tell": "submit",
    },
}

# For each package, the functions with a renamed parameter, and that parameter's old and new name.
RENAMED_PARAMETERS: Final = {
    "testkit.cluster": {
        "NoReply.__init__": ("why", "reason"),
        "Reservation.__init__": ("beside", "use_marker_port"),
    },
    "testkit.sim": {
        "scenarios": ("what", "target"),
        "Damaged.__init__": ("why", "reason"),
        "Host.halt": ("why", "reason"),
        "World.halt": ("why", "reason"),
    },
}


def add_aliases(package_name: str) -> None:
    """Add the old spellings to a package. Call this at the end of its `__init__.py`."""
    package = sys.modules[package_name]
    for dotted_name, (old, new) in RENAMED_PARAMETERS[package_name].items():
        owner, name = _find_owner(package, dotted_name)
        setattr(owner, name, _accept_old_keyword(getattr(owner, name), old, new))
    for dotted_name, new in RENAMED_ATTRIBUTES[package_name].items():
        owner, old = _find_owner(package, dotted_name)
        setattr(owner, old, vars(owner)[new])
        if owner is package:
            package.__all__.append(old)


def _find_owner(package: object, dotted_name: str) -> tuple[object, str]:
    """Return the class or package that holds a name, and the last part of the name."""
    class_name, _, name = dotted_name.rpartition(".")
    return (getattr(package, class_name) if class_name else package), name


def _accept_old_keyword(function: Callable[..., Any], old: str, new: str) -> Callable[..., Any]:
    """Wrap `function` so that the keyword argument `old` is passed on as `new`."""

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if old in kwargs:
            kwargs[new] = kwargs.pop(old)
        return function(*args, **kwargs)

    signature = inspect.signature(function)
    # Add the old keyword to the signature, so that inspect.signature() reports both spellings.
    old_parameter = inspect.Parameter(old, inspect.Parameter.KEYWORD_ONLY, default=...)
    parameters = [*signature.parameters.values(), old_parameter]
    vars(wrapper)["__signature__"] = signature.replace(parameters=parameters)
    return wrapper
