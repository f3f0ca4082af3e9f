"""The running node, which connects the core to storage, peers and the HTTP API."""
