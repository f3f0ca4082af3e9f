"""Clusters of real node processes with fault injection and a small HTTP client."""

from testkit.cluster.cluster import Cluster, NodeView
from testkit.cluster.files import CAN_LIMIT_FILE_SIZE, cut_tail, flip_bit, limit_file_size
from testkit.cluster.holding_relay import HoldingRelay
from testkit.cluster.http import HttpClient, NoReply, Outcome, Reply, unverified_tls_context
from testkit.cluster.namespace_network import CLIENTS
from testkit.cluster.namespaces import namespaces_unavailable
from testkit.cluster.ports import Reservation, free_port
from testkit.cluster.process import NodeProcess, ProcessFailure
from testkit.cluster.proxy import LinkProxy
from testkit.cluster.waiting import record_outcome, until, until_blocking

__all__ = [
    "CAN_LIMIT_FILE_SIZE",
    "CLIENTS",
    "Cluster",
    "HoldingRelay",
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
    "namespaces_unavailable",
    "record_outcome",
    "until",
    "until_blocking",
    "unverified_tls_context",
]
