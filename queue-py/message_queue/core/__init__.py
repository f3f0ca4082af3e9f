"""The queue's state machines. They perform no I/O, read no clock and use only seeded randomness."""
