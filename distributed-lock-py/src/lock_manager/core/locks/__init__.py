"""The replicated lock state machine, with its commands, replies and read-only views."""
