"""A measurement of how long each service is unavailable when the network or a disk fails.

Run `python -m testkit.fault_table` as root on Linux. Each run starts a cluster with one network
namespace per node, and uses it through the shipped asyncio clients with their default settings.
"""
