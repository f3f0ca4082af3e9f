"""The near cache: shared copies that a home lends to clients, which are not members.

As in Chubby, a write waits for these copies. Redis's client-side caching sends invalidations
without waiting, so it can serve stale values.

The client's `borrower` sends `Borrow`, `Release` and `Keepalive`. The home's `lender` sends `Lend`,
`Revoke` and `Lease`. No message of a client reaches the members' protocol.
"""
