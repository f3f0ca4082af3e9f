"""A replicated key-value store for secrets, with access control and a tamper-evident audit log."""

from secure_store import _compat  # noqa: F401 - registers the earlier module names

__version__ = "0.2.0"
