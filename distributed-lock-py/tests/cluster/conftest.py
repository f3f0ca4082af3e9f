"""Fixtures for the tests against real nodes."""

from lock_support.shared_cluster import lock_cluster, module_cluster  # noqa: F401
