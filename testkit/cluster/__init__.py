"""Clusters of real node processes on loopback, with fault injection and a small HTTP client."""

from testkit.cluster.cluster import Cluster, NodeView
from testkit.cluster.files import CAN_LIMIT, cut_tail, flip_bit, limit_file_size
from testkit.cluster.http import HttpClient, NoReply, Outcome, Reply, unverified
from testkit.cluster.ports import Reservation, free_port
from testkit.cluster.process import NodeProcess, ProcessFailure
from testkit.cluster.proxy import LinkProxy
from testkit.cluster.waiting import settle, until

__all__ = [
    "CAN_LIMIT",
    "Cluster",
    "HttpClient",
    "LinkProxy",
    "NoReply",
    "NodeProcess",
    "NodeView",
    "Outcome",
    "ProcessFailure",
    "Reply",
    "Reservation",
    "cut_tail",
    "flip_bit",
    "free_port",
    "limit_file_size",
    "settle",
    "until",
    "unverified",
]
