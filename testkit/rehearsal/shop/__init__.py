"""The example application: a shop that uses all four services.

It imports nothing from the rest of testkit. Its working directory holds its credentials and its
database, and the clients' usual environment variables hold the URLs.
"""

LEASE_S = 5.0  # The lease of every lock that the shop takes.
