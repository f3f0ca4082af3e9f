"""The routing of each peer message to the part of the node that handles it."""

from __future__ import annotations

from mesi_cache.core.machine import Machine
from mesi_cache.core.messages import MemberList
from mesi_cache.core.step import Step
from mesi_cache.node.cluster_view import ClusterView
from mesi_cache.node.lifecycle.start_records import StartRecords
from mesi_cache.node.membership import MembershipChanges
from mesi_cache.node.queries import Queries
from mesi_cache.transport.peers import PeerHello
from mesi_cache.transport.wire import (
    Activity,
    NewEpoch,
    Query,
    QueryResponse,
    StartRecord,
    Watch,
    WireMessage,
)


class PeerDispatcher:
    """The receivers of peer messages."""

    def __init__(
        self,
        machine: Machine,
        membership: MembershipChanges,
        start_records: StartRecords,
        cluster_view: ClusterView,
        queries: Queries,
    ) -> None:
        self._machine = machine
        self._membership = membership
        self._start_records = start_records
        self._cluster_view = cluster_view
        self._queries = queries

    def dispatch(self, step: Step, hello: PeerHello, message: WireMessage) -> None:
        """Handle one message from the peer `hello`. The core adds its effects to `step`."""
        match message:
            case NewEpoch(epoch):
                hello.epoch = epoch
            case StartRecord():
                self._start_records.on_record(hello.name, message)
            case Watch():
                self._cluster_view.on_watch(hello.name)
            case Activity():
                self._cluster_view.on_activity(hello.name, message)
            case MemberList(members):
                self._membership.on_member_list(hello, members)
                self._machine.receive(step, hello.name, hello.epoch, message)
            case _ if isinstance(message, Query):
                self._queries.on_query(hello.name, message)
            case _ if isinstance(message, QueryResponse):
                self._queries.on_response(message)
            case _:
                self._machine.receive(step, hello.name, hello.epoch, message)
