"""Connections between the nodes of a cluster, and the combining of output into frames."""
