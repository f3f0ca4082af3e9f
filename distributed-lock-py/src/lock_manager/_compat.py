"""Earlier spellings of public names, kept so that existing programs continue to work.

`Held`, the former name of `LockHandle`, is defined next to that class in `client.handles` and
`blocking`. Defining it here would make the server import the client.
"""

from lock_manager.vendor.nodekit.compat import alias_modules

MOVED_MODULES = {
    "api.admin": ["node.admin"],
    "api.explain": ["node.explain"],
    "api.member_addresses": ["node.member_addresses"],
    "api.pending": ["node.pending"],
    "api.reads": ["node.reads"],
    "api.reporting": ["node.reporting"],
    "api.status": ["node.status"],
    "api.timer_trace": ["node.timer_trace"],
    "api.upgrade_gate": [],  # Its only class was internal, and has no successor.
    "api.watches": ["node.watches"],
    "client.holds": ["client.claims", "client.errors", "client.specs", "client.ownership.holds"],
    "client.nesting": ["client.ownership.nesting"],
    "client.owners": ["client.ownership.owners"],
    "client.selection": ["client.ownership.selection"],
    "client.statements": ["client.ownership.statements"],
    "command": ["cli.main"],
    "node.directory": ["node.lifecycle.closed_directory"],
    "node.disk_monitor": ["node.lifecycle.disk_monitor"],
    "node.early_snapshots": ["node.compaction"],
    "node.handshake": ["node.member_addresses"],
    "node.log_monitor": ["node.lifecycle.open_directory"],
    "node.repair": ["node.lifecycle.repair"],
    "storage.commit_counter": ["storage.integrity.commit_counter"],
    "storage.inspection": ["storage.integrity.inspection"],
    "storage.salvage": ["storage.integrity.salvage"],
    "storage.scan": ["storage.integrity.scan"],
}

alias_modules("lock_manager", MOVED_MODULES)
