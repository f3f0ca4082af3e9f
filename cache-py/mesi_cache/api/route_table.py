"""The routes for clients and operators, with their descriptions for the OpenAPI document."""

from mesi_cache.api import documented_responses as documented
from mesi_cache.api import responses, schemas
from mesi_cache.api.routes import Handlers
from mesi_cache.node import cluster_responses
from mesi_cache.vendor.nodekit.http.routes import Route

_COMMON_ERRORS = {
    400: "Invalid request",
    503: "Unavailable. If `definite` is true, the request had no effect",
}
_WRITE_ERRORS = {422: "Idempotency-Key was used for another request", **_COMMON_ERRORS}
_BATCH_RESPONSES = {200: "One result per key", **_COMMON_ERRORS}
_MEMBERSHIP_RESPONSES = {
    200: "No change was needed",
    202: "The change has started",
    403: "Cluster secret required",
    409: "The change is not possible now. See `error`",
    **_COMMON_ERRORS,
}
_IDEMPOTENT = (schemas.IDEMPOTENCY_KEY_PARAMETER,)


def build_routes(handlers: Handlers) -> tuple[Route, ...]:
    """Return the routes that lead to `handlers`."""
    return (
        # --- Single keys ---
        Route(
            "GET",
            "/read",
            handlers.read,
            "Read a key",
            description="Returns the latest acknowledged value, from this node's cache or else "
            "from the key's home. Use `/mread` for a key that is too long for a URL.",
            prepare=handlers.prepare_read,
            query=schemas.KeyQuery,
            response_types=(responses.ReadResponse,),
            responses={
                200: "The value",
                404: "Key not found",
                409: "The value in the backing store is too large to read",
                **_COMMON_ERRORS,
            },
        ),
        Route(
            "POST",
            "/write",
            handlers.write,
            "Write a key",
            "write",
            description="Stores a value. After the response, no node serves the previous value. "
            "The value is stored without insignificant whitespace. Numbers are returned exactly as "
            "they were written, and integers can have up to 308 digits. A binary value is the "
            'object `{"$mesi_bytes":"<base64>"}`.',
            query=schemas.WriteQuery,
            body=schemas.Write,
            headers=_IDEMPOTENT,
            response_types=(responses.WriteResponse,),
            responses={200: "Written", **_WRITE_ERRORS},
        ),
        Route(
            "POST",
            "/add",
            handlers.add,
            "Write a key if it is absent",
            "write",
            description="Atomically stores a value unless the key already has one.",
            query=schemas.WriteQuery,
            body=schemas.Write,
            body_example={"key": "country", "value": "Indonesia", "ttl_ms": 10_000},
            headers=_IDEMPOTENT,
            response_types=(responses.WriteResponse,),
            responses={200: "Written", 409: "The key exists", **_WRITE_ERRORS},
        ),
        Route(
            "POST",
            "/cas",
            handlers.cas,
            "Write if the version matches",
            "write",
            description="Atomically stores a value if the key is at `expected_version`. On a "
            "mismatch, the error contains the current `version`.",
            query=schemas.WriteQuery,
            body=schemas.Cas,
            headers=_IDEMPOTENT,
            response_types=(responses.WriteResponse,),
            responses={200: "Written", 409: "Version mismatch", **_WRITE_ERRORS},
        ),
        Route(
            "POST",
            "/touch",
            handlers.touch,
            "Replace the expiry time of a key",
            "write",
            description="Keeps the value, sets a new time to live and increases the version.",
            query=schemas.WriteQuery,
            body=schemas.Touch,
            response_types=(responses.VersionResponse,),
            responses={200: "The new version", 404: "Key not found", **_COMMON_ERRORS},
        ),
        Route(
            "POST",
            "/delete",
            handlers.delete,
            "Delete a key",
            "write",
            description="Deletes a value. After the response, no node serves it.",
            query=schemas.WriteQuery,
            body=schemas.Delete,
            headers=_IDEMPOTENT,
            response_types=(responses.DeleteResponse,),
            responses={200: "The key no longer exists", **_WRITE_ERRORS},
        ),
        Route(
            "POST",
            "/incr",
            handlers.incr,
            "Add to an integer",
            "write",
            description="Atomically adds to an integer of up to 64 bits, and returns the sum.",
            query=schemas.WriteQuery,
            body=schemas.Incr,
            headers=_IDEMPOTENT,
            response_types=(responses.WriteResponse,),
            responses={
                200: "The new value",
                404: "The key is absent, and `create` is false",
                409: "The value is not an integer in range",
                **_WRITE_ERRORS,
            },
        ),
        # --- Binary values ---
        Route(
            "GET",
            "/bytes",
            handlers.read_bytes,
            "Read a binary value",
            description="Returns a binary value as the response body, without JSON or base64.",
            query=schemas.BytesQuery,
            media_type=responses.BINARY,
            responses={
                200: "The value",
                404: "Key not found",
                409: "The value is not binary",
                **_COMMON_ERRORS,
            },
        ),
        Route(
            "PUT",
            "/bytes",
            handlers.write_bytes,
            "Write a binary value",
            "write",
            description="Stores the bytes of the request body unchanged, whatever their content "
            "type and charset.",
            body_is_raw=True,
            query=schemas.WriteBytesQuery,
            headers=_IDEMPOTENT,
            response_types=(responses.VersionResponse,),
            responses={200: "Written", **_WRITE_ERRORS},
        ),
        # --- Batches ---
        Route(
            "POST",
            "/mread",
            handlers.mread,
            "Read many keys",
            description="Reads up to 1000 keys. Once the response reaches 4 MiB, the remaining "
            "keys get the error `Answer is full` and must be requested again.",
            body=schemas.ReadMany,
            response_types=(documented.BatchResponse,),
            responses=_BATCH_RESPONSES,
        ),
        Route(
            "POST",
            "/mwrite",
            handlers.mwrite,
            "Write many keys",
            "write",
            description="Writes up to 1000 keys. The batch is not a transaction, so check the "
            "result of each key.",
            query=schemas.WriteQuery,
            body=schemas.WriteMany,
            response_types=(documented.BatchResponse,),
            responses=_BATCH_RESPONSES,
        ),
        Route(
            "POST",
            "/mdelete",
            handlers.mdelete,
            "Delete many keys",
            "write",
            description="Deletes up to 1000 keys. The batch is not a transaction, so check the "
            "result of each key.",
            query=schemas.WriteQuery,
            body=schemas.ReadMany,
            response_types=(documented.BatchResponse,),
            responses=_BATCH_RESPONSES,
        ),
        Route(
            "POST",
            "/cancel",
            handlers.cancel,
            "Cancel a write whose response was lost",
            "write",
            description="Reports for each key whether the request with this `write_id` has changed "
            "it. If not, the request can no longer change it. It is safe to repeat.\n\n"
            "1. Choose a random session name of 16 to 32 letters or digits. A session can have "
            "only one request in flight.\n"
            "2. Add `?write_id=SESSION-NUMBER` to each write, with a number that increases. Every "
            "`POST` route that changes keys accepts it.\n"
            '3. If there is no response, or a 503 with `"definite":false`, send this request to '
            "any node within five minutes, and before the session's next write. Pass the "
            "`write_id`, and the write's `keys` in their original order.\n"
            "4. Check the `status` of each result. `applied` comes with the write's `version`, and "
            "with the `value` of an increment. `canceled` means that the write has not changed the "
            "key and never will, so you can send it again with the next number.\n\n"
            "For `/clear`, pass the `write_id` as the only key, and then wait 4 s for the deletes "
            "that have already started. For `/clear` and for a write with an `Idempotency-Key`, "
            "`canceled` means only that the request has no further effect.\n\n"
            "A node remembers the latest write of 100,000 sessions, where each key of a batch "
            "counts. If it has had to forget a write of the last ten minutes, it responds with 503 "
            "instead of `canceled`, and the outcome stays unknown.",
            body=schemas.CancelWrites,
            response_types=(responses.CancelResponse,),
            responses={
                200: "One result per key",
                409: "The cluster keeps no backups",
                **_COMMON_ERRORS,
            },
        ),
        Route(
            "POST",
            "/clear",
            handlers.clear,
            "Delete all keys that start with a prefix",
            "write",
            description="Deletes matching keys for about two seconds. After the final 200, no node "
            "serves a matching value that was written before the first request.",
            query=schemas.WriteQuery,
            body=schemas.Clear,
            response_types=(responses.ClearResponse,),
            responses={
                200: "No matching key remains",
                202: "Keys remain. Repeat the request with `next` as its `cursor`",
                501: "The backing store cannot list its keys",
                **_COMMON_ERRORS,
            },
        ),
        # --- Diagnostics ---
        Route(
            "GET",
            "/lines",
            handlers.lines,
            "List the cached lines, least recently used first",
            description="Lists this node's copies without changing their eviction order. A key of "
            "more than 256 bytes is stored and shown as its beginning and its hash.",
            query=schemas.LinesQuery,
            response_types=(documented.LinesResponse,),
        ),
        Route(
            "GET",
            "/directory",
            handlers.directory,
            "Get the directory entry of a key",
            description="Returns the key's home and the nodes that hold copies, as the home has "
            "recorded them.",
            query=schemas.KeyQuery,
            response_types=(cluster_responses.DirectoryResponse,),
            responses={200: "Home, owner, sharers, version", **_COMMON_ERRORS},
        ),
        Route(
            "GET",
            "/copies",
            handlers.copies,
            "List up to 100 cached keys and their copies on all nodes",
            description="Collects the cached lines of every connected node.",
            query=schemas.CopiesQuery,
            response_types=(cluster_responses.CopiesResponse,),
        ),
        # --- Membership ---
        Route(
            "GET",
            "/members",
            handlers.members,
            "List the members and any change in progress",
            description="Returns the member list and the state of the backups, as this node knows "
            "them.",
            response_types=(cluster_responses.MembersResponse,),
        ),
        Route(
            "POST",
            "/admin/join",
            handlers.join,
            "Add a member",
            "admin",
            description="Admits a node that is waiting to join. If the cluster has a secret, send "
            "it in the `X-Cluster-Secret` header.",
            body=schemas.Join,
            response_types=(cluster_responses.MembershipResponse,),
            responses=_MEMBERSHIP_RESPONSES,
        ),
        Route(
            "POST",
            "/admin/leave",
            handlers.leave,
            "Remove a member",
            "admin",
            description="Moves a member's keys to the other members and removes it. If the cluster "
            "has a secret, send it in the `X-Cluster-Secret` header. Stop the node once `/members` "
            "no longer lists it and `change` is null in the same response. Repeat a request that "
            "gets 409. That happens during another change, while a member is catching up, or if "
            "the members need more than 2 s to verify their keys.",
            body=schemas.Leave,
            response_types=(cluster_responses.MembershipResponse,),
            responses={404: "No such member", **_MEMBERSHIP_RESPONSES},
        ),
    )
