"""The migrations of old stored formats, and an index of the code that reads those formats.

All releases use the same database schema. Most old formats only lack a file, a row or a field, so
their reader is a branch in the reader of the current format. `tests/fixtures/FORMATS.md` lists the
changes by commit.

The migration in this package:

* Up to 0.4.0: cached responses with values. `response_cleanup.py` rewrites the stored rows.

Readers in `storage/`:

* Up to 0.8.0: data that was served with a tokens file, but has no mark. `token_traces.py` in this
  package recognizes it.
* 0.1.0: a keyring that an interrupted rotation has wrapped with `master.key.next`.
  `keyring.open_keyring` completes the rotation.
* Up to 0.3.0: a database without auto-vacuum. `Connection.can_shrink` detects it.
* Up to 0.3.0: no `commits` file, and no count of saved states. `commit_marker.read_marker` returns
  None, and `Database.state_saves` returns 0.
* Up to 0.3.0: `identity.json` without a checksum. `data_dir.open_data_dir` adds one.
* Up to 0.5.0: records and snapshots whose cached responses have values.
  `StateTables.put_cached_responses` removes the values.

Readers elsewhere:

* 0.3.0: `witness.json` without a checksum or a copy. `witness.record_file.load_record` writes the
  copy.
* Up to 0.3.0: a record that repeats a version number. `core.keyspace.kv.apply` replaces the
  versions from that number on.
* Up to 0.4.0: a primary's state without the replica's log ID. `core/replication/handshake.py`
  then identifies the replica by its name.
* Up to 0.5.0: responses under the plain scope hash, and responses to numbered requests outside
  their sessions. `core.keyspace.plan.find_cached_response` looks up every form, until the time
  from `response_expiry.py`.
* 0.5.0: a deleted policy with rules before its marker. `core.keyspace.changes.PutPolicy`
  ignores them.
* Up to 0.8.0: credentials that name a static ancestor without its ID. `node/logins/upgrade.py`
  adds the ID.

Fields that were added to a stored struct have defaults there.
"""
