"""Earlier spellings of public names, kept so that existing programs continue to work."""

from secure_store.vendor.nodekit.compat import alias_modules

# The modules that have moved from a package into one of its subpackages.
_GROUPS = {
    ("api", "pipeline"): "access app availability error_mapping forwarding request",
    ("api", "keys"): "conditions large_values operations shared_reads watch watch_events"
    " watch_source",
    ("api", "credentials"): "adoption approle_registry approles login static_tokens "
    "token_lifecycle tokens",
    ("api", "reference"): "descriptions openapi responses",
    ("cli", "access"): "approles credentials policies tokens",
    ("cli", "cluster"): "init members promote quorums",
    ("cli", "client"): "environment folders foreign_formats run secret_files secrets "
    "transfer values",
    ("cli", "maintenance"): "audit backup directory doctor keys quarantine",
    ("core", "access"): "limiter policy policy_review privilege_check token_quotas tokens "
    "watch_scope",
    ("core", "keyspace"): "changes cluster_clock idempotency internal_keys kv large_values "
    "plan token_capacity",
    ("core", "replication"): "admission commit effects failover handover handshake lease "
    "log_shipping machine messages pair primary records replica safety "
    "standing step_down unverified_copy witness",
    ("node", "lifecycle"): "directory lost_files proof startup",
    ("storage", "audit"): "anchors audit_archive audit_files audit_log audit_worker",
    ("storage", "database"): "connection disk_reserve row_tables space_upkeep state_tables",
    ("storage", "integrity"): "accepted_loss commit_marker compact_sets damage inspection repair "
    "rescue rollback row_index salvage scan stray_wal wal_frames",
    ("storage", "writer"): "backlog commit_scheduler reencryption saved_watermark transactions"
    " writer_thread",
}
MOVED_MODULES = {
    "command": ["cli.main"],
    "outcomes": ["client.errors", "client.models", "client._compat"],
    "trust": ["client.trust", "client._compat"],
    "api.demo_tokens": ["api.routes"],
    "api.stored_state": ["api.service"],
    "api.waiting_reads": ["api.pipeline.app"],
    "background": ["vendor.nodekit.system.tasks"],
    "cli.admin": ["cli.main"],
    "cli.script": ["cli.main"],
    "storage.access_digests": ["storage.static_access"],
    "storage.operation_timer": ["storage.writer.writer_thread"],
    "storage.response_cleanup": ["storage.legacy.response_cleanup"],
    "transport.hosts": ["transport.tls"],
} | {
    f"{package}.{name}": [f"{package}.{group}.{name}"]
    for (package, group), names in _GROUPS.items()
    for name in names.split()
}

alias_modules("secure_store", MOVED_MODULES)


class ReleasedBlockingNames:
    """Names that the blocking client had while it ran on a background event loop."""

    closes_at_exit = True

    def be_closed(self) -> None:
        """Do nothing, because the client now forgets inherited connections after a fork."""

    reset_state = be_closed
