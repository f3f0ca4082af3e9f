"""The recognition of a node's response by its body.

A node names its service in the `Server` header, but a proxy may replace that header and remove all
others. Only the body then distinguishes a node from another program that has taken over the node's
address, and returns 200 or 404 to every request. This protects against accidents. Only TLS protects
against a server that imitates a node.
"""

import msgspec

from ..formats.json_codec import decode_raw_fields
from .messages import EVENT_STREAM, Request, Response

_HEALTH = {"GET /healthz": ("status=alive",), "GET /readyz": ("status=ready",)}
# For each service, method and first segment of the path: the forms that a successful response can
# have. A form lists required fields, and `status=x` also requires that value. Each form must hold
# for all releases, and have a field that the request lacks, so that an echo does not match.
_FORMS: dict[str, dict[str, tuple[str, ...]]] = {
    "lock_manager": {
        **_HEALTH,
        "POST /acquire": ("status=acquired",),
        "POST /keepalive": ("status=renewed", "status=lost lost"),
        "POST /release": ("status=released", "error lock_name client_id"),
        "POST /release_all": ("status=released",),
        "POST /withdraw": ("status=withdrawn found",),
        "POST /admin": (
            "status=released count",
            "status=transferred",
            "status=added",
            "status=removed",
            "status=recovered",
            "status=raised",
            "status=restored",
        ),
        "GET /admin": ("holds checksum",),
        "GET /locks": ("locks", "holders"),
        "GET /overview": ("locks",),
        "GET /status": ("term peers",),
        "GET /validate": ("valid",),
        "GET /wait-graph": ("edges",),
        "GET /watch": ("holders version",),
    },
    "message_queue": {
        **_HEALTH,
        "PUT /queues": ("queue settings",),
        "POST /queues": ("status queue messages",),
        "DELETE /queues": ("status queue messages",),
        "PUT /topics": ("topic subscriptions", "status topic queue"),
        "DELETE /topics": ("status topic",),
        "POST /admin": ("status addr version", "status expired"),
        "GET /queues": ("queues", "queue settings", "messages"),
        "GET /status": ("position ring_version",),
        "GET /topics": ("topics", "topic subscriptions"),
    },
    "mesi_cache": {
        **_HEALTH,
        "POST /write": ("key version",),
        "POST /cas": ("key version",),
        "POST /incr": ("key version",),
        "POST /touch": ("key version",),
        "POST /delete": ("key deleted",),
        "POST /mread": ("results",),
        "POST /mwrite": ("results",),
        "POST /mdelete": ("results",),
        "POST /cancel": ("results",),
        "POST /clear": ("status deleted",),
        "POST /admin": ("status addr version",),
        "GET /members": ("members",),
        "GET /read": ("key version",),
    },
    "secure_store": {
        **_HEALTH,
        "POST /set": ("status=ok key",),
        "POST /delete": ("status=ok key",),
        "POST /undelete": ("status=ok key",),
        "POST /destroy": ("status=ok key",),
        "POST /txn": ("status=ok versions",),
        "POST /login": ("token accessor",),
        "POST /tokens": ("status=ok expires_ms", "status=ok approles"),
        "DELETE /tokens": ("status=ok accessor",),
        "PUT /approles": ("name role_id",),
        "POST /approles": ("secret_id accessor",),
        "DELETE /approles": ("status=ok name",),
        "PUT /policies": ("status=ok role",),
        "DELETE /policies": ("status=ok role",),
        "POST /admin": ("status=ok epoch", "status=ok data_key"),
        "GET /get": ("key value",),
        "GET /history": ("key versions",),
        "GET /list": ("keys",),
    },
}
# The errors with which a node reports that an item does not exist. A node has all routes that the
# clients use, so any other 404 proves nothing about the item.
ABSENCE_ERRORS = frozenset(
    {
        *(f"{item} not found" for item in ("Key", "Message", "Delivery")),
        *(f"{item} not found" for item in ("Token", "Role", "AppRole", "Secret ID")),
        *(f"No such {item}" for item in ("queue", "topic", "subscription", "node", "member")),
        "Not a member",
        "No head of another node is kept here",
    }
)


def is_false_rejection(response: Response) -> bool:
    """Return whether a response reports a client error, but not as a node would."""
    if not 400 <= response.status < 500:
        return False
    error = response.fields().get("error")
    if response.status in (404, 405):
        return str(error) not in ABSENCE_ERRORS
    return not isinstance(error, str)


def is_false_confirmation(service: str, request: Request, response: Response) -> bool:
    """Return whether a response reports a success, but not as a node of `service` would."""
    route = f"{request.method} /{request.target[1:].partition('?')[0].partition('/')[0]}"
    # A keepalive's 409 confirms the renewal of each lease that it does not list as lost.
    # A release's 409 confirms that the lock is no longer held.
    is_conflict = response.status == 409 and route in ("POST /keepalive", "POST /release")
    if response.status >= 300 and not is_conflict:
        return False
    if request.is_stream:
        return not response.header("Content-Type").startswith(EVENT_STREAM)
    try:
        # The values can be large, or valid JSON that Python cannot represent.
        fields = decode_raw_fields(response.body)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        fields = {}
    status = bytes(fields.get("status", b"")).strip(b'"').decode("latin-1")
    present = {*fields, f"status={status}"}
    forms = _FORMS.get(service, {}).get(route, ("",))  # Any body matches the empty form.
    return not any(present.issuperset(form.split()) for form in forms)
