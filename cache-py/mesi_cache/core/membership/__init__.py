"""The handover of keys when the member list changes. Start at `change.py`."""
