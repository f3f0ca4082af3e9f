"""A pytest plugin that lets tests interrupt their child processes with SIGINT.

A shell starts background jobs with SIGINT ignored, and child processes inherit that setting. If
pytest runs in the background, a test that sends Ctrl-C to a child would wait forever for it to
exit. Enable the plugin with `pytest -p testkit.interrupts`.
"""

import signal


def pytest_configure() -> None:
    """Restore the default SIGINT handler if the signal is being ignored."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
