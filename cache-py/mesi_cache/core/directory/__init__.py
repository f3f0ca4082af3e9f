"""The home's side of the protocol: a directory that runs one transaction per key at a time."""
