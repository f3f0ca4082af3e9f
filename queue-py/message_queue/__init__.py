"""A replicated, durable, at-least-once message queue placed by consistent hashing."""

__version__ = "0.2.0"
