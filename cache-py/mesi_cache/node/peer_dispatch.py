"""The routing of each peer message to the part of the node that handles it."""

from __future__ import annotations

from mesi_cache.core.machine import Machine
from mesi_cache.core.messages import MemberList
from mesi_cache.core.step import Step
from mesi_cache.node.bulk_delete import BulkDeleter
from mesi_cache.node.cluster_view import ClusterView
from mesi_cache.node.diagnostics import Diagnostics
from mesi_cache.node.key_listing import KeyListing
from mesi_cache.node.lifecycle.start_records import StartRecords
from mesi_cache.node.membership import MembershipChanges
from mesi_cache.transport.peers import PeerHello
from mesi_cache.transport.wire import (
    Activity,
    DeleteRequest,
    DeleteResponse,
    EntryRequest,
    EntryResponse,
    KeysRequest,
    KeysResponse,
    LinesRequest,
    LinesResponse,
    MembershipRequest,
    MembershipResponse,
    NewEpoch,
    StartRecord,
    VerifyRequest,
    VerifyResponse,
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
        diagnostics: Diagnostics,
        cluster_view: ClusterView,
        key_listing: KeyListing,
        bulk_deleter: BulkDeleter,
    ) -> None:
        self._machine = machine
        self._membership = membership
        self._start_records = start_records
        self._diagnostics = diagnostics
        self._cluster_view = cluster_view
        self._key_listing = key_listing
        self._bulk_deleter = bulk_deleter

    def dispatch(self, step: Step, hello: PeerHello, message: WireMessage) -> None:
        """Handle one message from the peer `hello`. The core adds its effects to `step`."""
        match message:
            case NewEpoch(epoch):
                hello.epoch = epoch
            case StartRecord():
                self._start_records.on_record(hello.name, message)
            case MembershipRequest():
                self._membership.on_request(hello.name, message)
            case MembershipResponse():
                self._membership.on_response(message)
            case VerifyRequest():
                self._membership.verification.on_request(hello.name, message)
            case VerifyResponse():
                self._membership.verification.on_response(message)
            case EntryRequest():
                self._diagnostics.on_request(hello.name, message)
            case EntryResponse():
                self._diagnostics.on_response(message)
            case Watch():
                self._cluster_view.on_watch(hello.name)
            case Activity():
                self._cluster_view.on_activity(hello.name, message)
            case LinesRequest():
                self._cluster_view.on_request(hello.name, message)
            case LinesResponse():
                self._cluster_view.on_response(message)
            case KeysRequest():
                self._key_listing.on_request(hello.name, message)
            case KeysResponse():
                self._key_listing.on_response(message)
            case DeleteRequest():
                self._bulk_deleter.on_request(hello.name, message)
            case DeleteResponse():
                self._bulk_deleter.on_response(message)
            case MemberList(members):
                self._membership.on_member_list(hello, members)
                self._machine.receive(step, hello.name, hello.epoch, message)
            case _:
                self._machine.receive(step, hello.name, hello.epoch, message)
