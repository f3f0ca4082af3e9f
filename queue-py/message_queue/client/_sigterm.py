"""The client's replacement for the default action of SIGTERM.

By default, SIGTERM ends a process without running any code, so its messages would stay leased until
their visibility timeout. The replacement returns them first, and then ends the process. It follows
these rules:

* It replaces only the default action, and never a handler of the program or of a C library.
* It does nothing if the program has installed another handler, even if that handler calls it.
* The default action is restored when the last client closes, and in a forked child.

Only the main thread can change a signal's handler, so other threads leave it as it is.
"""

import os
import signal
from collections.abc import Callable
from contextlib import suppress
from weakref import WeakSet

from message_queue.vendor.nodekit.client.runtime import forking


class SigtermHandler:
    """A handler that calls `release_messages`, and then terminates the process."""

    def __init__(self, release_messages: Callable[[], None]) -> None:
        self._release_messages = release_messages
        self._users: WeakSet[object] = WeakSet()
        """The open blocking clients and the running lease keepers."""
        self._address: int | None = None
        """The result of `_c_handler_address` just after this handler was installed."""
        forking.after_fork(self._reset)

    def __call__(self, number: int, _: object) -> None:
        if self._is_installed:
            try:
                self._release_messages()
            finally:
                signal.signal(number, signal.SIG_DFL)
                signal.raise_signal(number)
                os._exit(128 + number)  # The kernel discards the signal if this process is PID 1.

    @property
    def _is_installed(self) -> bool:
        return signal.getsignal(signal.SIGTERM) is self

    def add_user(self, user: object) -> None:
        """Install the handler if SIGTERM has its default action."""
        forking.check()
        self._users.add(user)
        if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL and _c_handler_address() is None:
            with suppress(ValueError):  # Raised outside the main thread.
                signal.signal(signal.SIGTERM, self)
                self._address = _c_handler_address()

    def remove_user(self, user: object) -> None:
        """Restore the default action if no user remains and the handler is still installed."""
        self._users.discard(user)
        if not self._users and self._is_installed and _c_handler_address() == self._address:
            with suppress(ValueError):  # Raised outside the main thread.
                signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def _reset(self) -> None:
        # A Python handler cannot run during a C call, so `Pool.terminate` could not end the child.
        self._users.clear()
        self.remove_user(self)


def _c_handler_address() -> int | None:
    """Return the address of SIGTERM's handler in C, or None for the default action or if unknown.

    `signal.getsignal` does not report the handlers that gevent, uWSGI and `faulthandler` install.
    """
    try:
        import ctypes  # Python can be built without this module.

        prototype = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int)
        address: int | None = prototype(("PyOS_getsig", ctypes.pythonapi))(signal.SIGTERM)
    except ImportError, AttributeError:
        return None
    return address
