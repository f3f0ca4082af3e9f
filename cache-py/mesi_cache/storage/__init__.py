"""Durable state of a home: the write log, the backing stores and the member list."""
