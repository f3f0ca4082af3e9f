"""A secure key-value store on two nodes: TLS, roles, an audit log nobody can quietly change."""

from secure_store import _compat  # noqa: F401 - registers the earlier module names

__version__ = "0.2.0"
