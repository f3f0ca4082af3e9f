"""Tests of the reasons that the client derives from exceptions."""

import json
from collections.abc import Callable
from typing import Any

import pytest

from message_queue.client._reasons import describe_failure

CALL = "def run(): callee()"
BLOCK = "def run():\n try: callee()\n except BaseException as error: return error"
GROUP = "def run(): raise ExceptionGroup('secret', [ExceptionGroup('secret', [callee()])])"


def define(directory: str, module: str, source: str, callee: Callable[[], object]) -> Any:
    """Return the function `run` of a module that appears to be in `directory`."""
    namespace = {"__name__": module, "callee": callee}
    code = compile(source, f"{directory}/{module.replace('.', '/')}.py", "exec")
    exec(code, namespace)  # noqa: S102 - the test's own source
    return namespace["run"]


@pytest.mark.parametrize("directory", ["/srv", "/venv/site-packages"])
@pytest.mark.parametrize("is_grouped", [False, True])
def test_location_is_the_innermost_of_the_application(directory: str, is_grouped: bool) -> None:
    library = define("/venv/site-packages", "orm.rows", "def run(): callee('secret')", json.loads)
    job = define(directory, "shop.orders", "\n\n" + CALL, library)
    if is_grouped:
        job = define(directory, "shop.tasks", GROUP, define(directory, "shop.tasks", BLOCK, job))
    error = define(directory, "shop.worker", BLOCK, job)()
    assert describe_failure(error) == "JSONDecodeError at shop/orders.py:3"


def test_script_can_fail_in_another_module_of_the_application() -> None:
    error = define("/srv", "__main__", BLOCK, define("/srv", "jobs", CALL, {}.popitem))()
    assert describe_failure(error) == "KeyError at srv/jobs.py:1"


def test_client_from_a_checkout_is_not_the_application() -> None:
    client = define("/checkout", "secure_store.client", CALL, {}.popitem)
    assert describe_failure(define("/srv", "jobs", BLOCK, client)()) == "KeyError at srv/jobs.py:2"


def test_exception_without_a_traceback_has_no_location() -> None:
    assert describe_failure(ValueError("secret")) == "ValueError"
