"""The requester's side of the protocol: this node's cache lines and their requests to homes."""
