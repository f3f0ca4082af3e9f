"""Deterministic state machines: Raft and the lock table.

Nothing in this package performs I/O, reads a clock, generates random numbers or logs.
"""
