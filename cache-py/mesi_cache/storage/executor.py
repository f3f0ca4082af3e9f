"""A thread pool that stays usable while the interpreter exits."""

from mesi_cache.vendor.nodekit.system.threads import ExitSafeExecutor as ExitSafeExecutor
