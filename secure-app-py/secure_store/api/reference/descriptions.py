"""The text of the OpenAPI document that does not come from the schemas."""

OVERVIEW = """\
A replicated key-value store for secrets. To send requests from this page, first enter a token under
**Authentication**. Requests change the store's real data. For the development certificate, add
`-k` to the curl commands.

**Choosing a node.** The replica serves reads while it is known to have every acknowledged write. It
responds to a write with 421, whose `primary` field contains the primary's URL. These request
headers change that:

* `X-Forward: true`: The replica forwards the request to the primary instead of responding with 421.
  The response has `X-Forwarded-To`. This is the default with `--behind_nat`, except for routes that
  concern one node, such as `/status` and `/admin/rotate`.
* `X-Read-From: primary`: The replica responds to reads and watches with 421. A watch ends if its
  node stops being the primary.

The response to a request with a valid token has the other node's URL in the header `X-Peer-Url`, if
there is another node.

**Retries.** The store remembers an `Idempotency-Key` only if its request has changed something. If
a request has failed, for example with 404, a second copy of it is executed against the current
data. To exclude that, add a condition such as `expected_version`.

**Errors.** The checks run in this order: 401, 400, 403, 421. A node that has no data yet, or whose
data may be outdated, responds with 503 and a `reason`.
"""

# What each operation does, by the name of its handler.
OPERATIONS = {
    "get": (
        "Returns the current or the requested version of a key. The `ETag` header contains its "
        "number. Needs `read` on the key."
    ),
    "set_value": (
        "Stores a new version of a key. The `ETag` header contains its number. Send an "
        '`Idempotency-Key` header to make retries safe. The headers `If-Match: "3"` and '
        "`If-None-Match: *` work like `expected_version`, but fail with 412. A proxy that "
        'compresses responses turns the `ETag` into a weak one (`W/"3"`), which `If-Match` never '
        "matches, so use `expected_version` behind such a proxy. A key must not contain a `..` "
        "segment. Avoid keys with an empty or `.` segment, such as `/app/db`, because Vault's "
        "clients can neither list nor read them. Needs `write` on the key."
    ),
    "delete": (
        "Marks the current version as deleted, so that `POST /undelete` can restore it. Needs "
        "`delete` on the key."
    ),
    "undelete": (
        "Restores a version that is deleted but neither destroyed nor expired. Needs `delete` on "
        "the key."
    ),
    "destroy": (
        "Removes one version, or a key with its whole history. This cannot be undone. Removing a "
        "key also resets its version numbers. Needs `destroy` on the key."
    ),
    "list_keys": (
        "Returns one page of the keys on which the caller has `list`. Continue until `next` is "
        "null, even if a page is empty."
    ),
    "history": (
        "Returns the times and the state of up to 20 versions, without their values. Needs `read` "
        "on the key."
    ),
    "txn": (
        "Performs all operations or none. An error reports the failed operation in `index`. Needs "
        "`write` for `set`, `delete` for `delete`, and `read` for `check`."
    ),
    "watch": (
        "Streams `set`, `delete`, `undelete` and `destroy` as server-sent events, for the keys "
        "that the caller may read. Reconnect with `Last-Event-ID` to resume, and treat event IDs "
        "as opaque. The stream ends with `end` when the token expires or is revoked. A `lost` "
        "event means that the missed changes are no longer available, or that the caller's `read` "
        "rules for the prefix have changed. A `lost` event with a `key` and a `version` concerns "
        "only that key. It replaces a `set` whose version is deleted, destroyed, expired or no "
        "longer retained when the event is sent. The `set` event of a Terraform state over 1 MiB "
        'has `"too_large":true` and a null `value`, so fetch that value with `GET /get`.'
    ),
    "read_audit": (
        "Returns entries from the audit log of this node or its peer. Needs `audit` on `audit`."
    ),
    "read_anchors": (
        "Returns the peer's signed checkpoints as JSON lines, for `audit verify --anchors`. Needs "
        "`audit` on `audit`."
    ),
    "whoami": (
        "Returns the name, the roles and the expiry time of the caller's token. Needs no "
        "permission."
    ),
    "list_tokens": (
        "Returns the stored tokens. Static tokens from the tokens file are not included. Needs "
        "`admin` on `tokens`."
    ),
    "create_token": (
        "Creates a child of the caller's token, which expires or is revoked together with it. "
        "Needs `admin` on `tokens`."
    ),
    "revoke_token": (
        "Revokes a token and all tokens that descend from it. Needs `admin` on `tokens`, unless "
        "the caller created the token with `POST /tokens/self/children`."
    ),
    "adopt_tokens": (
        "Makes the caller the ancestor of the tokens, AppRoles and secret IDs that descend from "
        "another static token, which must still be in the tokens file. The caller must be a static "
        "token, and must be allowed to create each of them. Repeat the request while `more` is "
        "true."
    ),
    "create_child_token": (
        "Creates a token with at most the caller's permissions and lifetime. Any token without a "
        "use limit may do this, unless a rule denies it `admin` on `tokens`. Without that "
        "permission, the child of a token that never expires lasts at most 24 hours."
    ),
    "renew_self": (
        "Extends the lifetime of a renewable token, up to its maximum lifetime and its parent's "
        "expiry time. A token that never expires stays unchanged. Any other token gets 400."
    ),
    "revoke_self": (
        "Revokes the caller's token and all tokens that descend from it. A static token gets 400."
    ),
    "capabilities": (
        "Returns the verbs that the caller may apply to a key, whether or not the key exists. "
        "Needs no permission."
    ),
    "login": (
        "Returns a token with the roles of the AppRole or the JWT role. Needs no token. Failed "
        "AppRole logins are rate-limited for each address and role ID. The audit entry of an "
        "AppRole login names the AppRole, the secret ID's accessor and the new token's accessor."
    ),
    "list_approles": (
        "Returns the name of each AppRole for which the caller has `admin` on `approles/<name>`."
    ),
    "get_approle": ("Returns the role ID and the settings. Needs `admin` on `approles/<name>`."),
    "put_approle": (
        "Creates an AppRole, with which machines can log in. An existing AppRole keeps its role "
        "ID and its secret IDs. Needs `admin` on `approles/<name>`."
    ),
    "delete_approle": (
        "Removes an AppRole and its secret IDs, and revokes all tokens from its logins. Needs "
        "`admin` on `approles/<name>`."
    ),
    "list_secret_ids": (
        "Returns the accessor and the limits of each valid secret ID. Needs `admin` on "
        "`approles/<name>`."
    ),
    "create_secret_id": (
        "Returns a new secret ID together with the role ID. Needs `admin` on `approles/<name>`, "
        "and every permission that the AppRole grants."
    ),
    "destroy_secret_id": (
        "Prevents further logins with a secret ID. The tokens from earlier logins remain valid. "
        "Needs `admin` on `approles/<name>`."
    ),
    "list_policies": (
        "Returns the rules of every role, including the built-in `admin` and `user`. Needs "
        "`admin` on `policies`."
    ),
    "check_policy": (
        "Returns the decision and the rule that makes it, without performing the operation. Needs "
        "`admin` on `policies`."
    ),
    "get_policy": ("Returns the rules of one role. Needs `admin` on `policies`."),
    "put_policy": (
        "Creates a role or replaces its rules, with immediate effect on existing tokens. A change "
        "that would lock the caller out of the policies gets 409. The response lists rules "
        "without effect and access that grows in `warnings`. If the role is also in the policies "
        "file, the stored policy overrides it, which causes a warning here, in the log and in "
        "`/readyz`. Removing the role from the file revokes nothing, so that warning lasts until "
        "the stored policy is deleted or the node restarts without the role in its file. Needs "
        "`admin` on `policies`."
    ),
    "delete_policy": (
        "Deletes the policy that `PUT` has stored. The role then has its rules from the policies "
        "file or its built-in rules, or no longer exists. A deletion that would lock the caller "
        "out of the policies gets 409. Needs `admin` on `policies`."
    ),
    "promote": (
        "Makes this node the primary of a new epoch. Without `force`, it responds with 409 if "
        "acknowledged writes could be lost. Needs `admin` on `admin`."
    ),
    "rotate": (
        "Starts using a new data key on this node, and re-encrypts the stored rows in the "
        "background. Needs `admin` on `admin`."
    ),
    "status": (
        "Returns the replication status together with the state of the audit log and the data "
        "keys. Needs any valid token."
    ),
    "replication": (
        "Returns this node's role, its log position and the state of its link to the peer. Needs "
        "any valid token."
    ),
    "healthz": (
        "Responds with 200 as long as the process serves requests. Needs no token, and is not "
        "audited."
    ),
    "readyz": (
        "Responds with 200 if the node can serve requests, and otherwise with 503 and a `reason`. "
        "A 200 has `warnings` if the other node is missing, a pair with a witness cannot fail "
        "over, a token limit is near, the clocks differ, or the disk is slow or damaged.\n\n"
        "A replica responds with 503 until the primary reports that it is in step, so that a "
        "rollout does not stop the primary too early. This wait begins when a node starts as the "
        "replica, becomes one, or reconnects to a primary that has continued alone. While the "
        "primary is connected, the wait has no time limit. In `available` mode, a replica without "
        "its primary is never ready. In `strict` mode, a replica that is in step stays ready "
        "without its primary. After a restart, it waits for 60 s, unless its `--addr` is a "
        "loopback address. That wait does not affect other requests, including Vault's "
        "`sys/health`.\n\n"
        "Needs no token, and is not audited."
    ),
    "metrics": (
        "Returns JSON by default. With `?format=prometheus` or `Accept: text/plain`, it returns "
        "the Prometheus text format. Needs any valid token."
    ),
    "events": (
        "Streams replication events as server-sent events. The kinds `state`, `keys` and `lines` "
        "feed the dashboard, and are sent only on request. Needs any valid token."
    ),
    "openapi": (
        "Returns the description of the native API. The Vault API below `/v1/` and the Terraform "
        "backend below `/terraform/` are not included. Needs no token."
    ),
    "docs": (
        "Returns a page that shows this document and can send requests. The page itself needs no "
        "token."
    ),
    "dashboard": ("Returns the dashboard's page, which asks for a token before it shows any data."),
    "page_file": (
        "Returns a script, style sheet or image of the dashboard or of the API documentation. "
        "Needs no token."
    ),
}

PATH_PARAMETERS = {
    "role": 'The name of the role. Example: "billing"',
    "name": 'The name of the AppRole. Example: "web"',
    "file": 'The name of the file. Example: "page.css"',
}

# Request bodies for which the required fields alone would not be a useful example.
BODY_EXAMPLES = {
    "txn": {
        "ops": [
            {"op": "set", "key": "app/user", "value": "ana"},
            {"op": "set", "key": "app/password", "value": "s3cret"},
        ]
    },
    "login": {"role_id": "8b71ad02-1b61-40d5-8960-da4a04316c8e", "secret_id": "ssi_..."},
    "create_token": {"roles": ["user"], "name": "ci", "ttl_ms": 3_600_000},
    "create_child_token": {"name": "one-job", "ttl_ms": 600_000},
}
