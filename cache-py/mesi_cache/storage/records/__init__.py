"""The movement of records between the node, the write log and the backing store."""
