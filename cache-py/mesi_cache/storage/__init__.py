"""Durable state of a node: the write log, the backing stores and the member list."""
