"""Networking: TLS, the listening socket and connections to the peer.

Read the modules in this order:

```
tls.py           TLS contexts and certificate pinning
listener.py      the listening socket
link.py          the replication link between the nodes
link_monitor.py  why the nodes are disconnected
witness_link.py  the link to the witness
inquiries.py     exchanging reports about data directories
public_url.py    the URLs that a node gives to clients
forwarder.py     forwarding a request to the primary
peer_proxy.py    the peer's data for the dashboard
```
"""
