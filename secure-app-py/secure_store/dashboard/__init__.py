"""The store's dashboard, which both nodes serve at `/`.

* The dashboard shows only what your token may see, and its requests are audited. A value is fetched
  only when you click **Show** or **Edit**.
* **Requests** counts reads of secrets and all writes, but no lists or health checks. With the
  `audit` right, **Recent denials** shows which identity was denied on which key.
* You can create, edit and delete secrets on either node. If a secret has changed since you opened
  it, you must confirm the overwrite. `secure-store undelete` restores a deleted secret.
* An edited secret keeps its expiry time. If that time has passed, or if the key has Vault's
  `delete_version_after`, its lifetime starts again.
* Typing in the audit log's search box filters the live entries, and Enter searches the whole log.
* The live audit log omits successful reads of `/metrics`. To see them, search the whole log for
  `metrics`.

This package holds the static files. Those that all services share are in nodekit.
"""
