"""A measurement of how long each service is unavailable when the network or a disk fails.

Run `python -m testkit.fault_table` as root on Linux. Each run starts a cluster with one network
namespace per node, and uses it through the shipped asyncio clients with their default settings.

docs/outages.md has the results. In the routine events, the cache's wait until the next node is safe
to stop is mostly CPU time: about a third to start and verify the database, and the rest to copy
the node's keys. A loop that runs `status --safe_to_stop` on the same cores slows that down, so it
should pause for a second or more between its calls.
"""
