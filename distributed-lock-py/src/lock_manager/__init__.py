"""A fault-tolerant lock service: a replicated lock machine on Raft, spoken to over HTTP."""

from lock_manager import _compat  # noqa: F401 - registers the earlier module names

__version__ = "0.2.0"
