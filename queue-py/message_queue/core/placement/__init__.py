"""Data placement: queues hash to partitions, and partitions to preference lists of nodes."""
