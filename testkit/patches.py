"""Patches that the tests of several services apply to the code under test."""

import sys
from contextlib import AbstractContextManager
from itertools import chain, repeat
from typing import Final
from unittest import mock

# For each green-thread library, the line that makes a program use it. Importing eventlet prints a
# deprecation warning.
MONKEY_PATCHES: Final = {
    "gevent": "import gevent.monkey; gevent.monkey.patch_all()\n",
    "eventlet": "import warnings; warnings.simplefilter('ignore'); "
    "import eventlet; eventlet.monkey_patch()\n",
}


def failing(
    target: object, name: str, code: int, *, times: int = sys.maxsize
) -> AbstractContextManager[mock.Mock]:
    """Patch a function so that its next `times` calls raise `OSError(code, "injected")`."""
    effects = chain(repeat(OSError(code, "injected"), times), repeat(mock.DEFAULT))
    return mock.patch.object(target, name, wraps=getattr(target, name), side_effect=effects)
