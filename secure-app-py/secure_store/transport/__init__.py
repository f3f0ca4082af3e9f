"""Networking: TLS, the listening socket and connections to the peer."""
