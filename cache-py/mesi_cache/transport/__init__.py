"""Connections between members, and the messages that they carry.

Read the modules in this order:

    wire.py             The messages between members.
    peers.py            Admission, addresses and reachability.
    near_connection.py  The connection to a client's near cache.
"""
