"""Pure logic: the replication state machine, key versions, policies, tokens and the audit chain.

Nothing in this package performs I/O, reads a clock or generates random numbers.
"""
