"""A replicated, durable, at-least-once message queue placed by consistent hashing."""

from message_queue import _compat  # noqa: F401 - registers the earlier module names

__version__ = "0.2.0"
