"""A fault-tolerant lock service, replicated with Raft, with an HTTP API."""

from lock_manager import _compat  # noqa: F401 - registers the earlier module names

__version__ = "0.2.0"
