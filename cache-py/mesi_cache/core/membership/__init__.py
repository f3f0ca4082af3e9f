"""The member list, and the handover of keys when it changes."""
