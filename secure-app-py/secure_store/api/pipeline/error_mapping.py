"""The mapping from exceptions to HTTP error responses.

In a 503 response, `definite` is true if the request certainly had no effect.
"""

from typing import Any

from secure_store.api.pipeline.access import not_primary_error
from secure_store.core.access.policy import PolicyError
from secure_store.core.keyspace import kv, plan
from secure_store.core.keyspace.token_capacity import LimitExceededError
from secure_store.core.replication.admission import NO_REPLICA
from secure_store.core.replication.lease import NO_LEASE
from secure_store.core.replication.pair import REPLICA_TIMED_OUT
from secure_store.node.node import StoreNode
from secure_store.node.results import RETRY_HEADERS
from secure_store.vendor.nodekit.http.errors import ApiError
from secure_store.vendor.nodekit.sessions import SupersededError


def to_api_error(error: Exception, node: StoreNode) -> ApiError | None:
    """Return the HTTP error for an exception, or None if the exception is unexpected."""
    match error:
        case ApiError():
            if error.status == 503:  # Errors with an unknown outcome set `definite` themselves.
                error.details.setdefault("definite", True)
            return error
        case plan.OperationFailedError():
            return _operation_error(error)
        case plan.PreconditionFailedError():
            return ApiError(412, "Precondition failed", current_version=error.current)
        case plan.WriteRejectedError() if error.not_primary:
            return not_primary_error(node)
        case plan.WriteRejectedError():
            return _write_error(error.reason, node, is_definite=True)
        case plan.OutcomeUnknownError():
            return _write_error(str(error), node, is_definite=False)
        case plan.IdempotencyKeyReusedError():
            return ApiError(422, "Idempotency-Key was used for another request")
        case SupersededError():
            detail = "Its session has continued with a higher number"
            return ApiError(422, "Request was superseded", detail=detail)
        case LimitExceededError():
            return ApiError(507, str(error), detail=error.remedy)
        case PolicyError():
            return ApiError(400, "Invalid field", detail=str(error))
        case _ if node.disk.report_error(error):
            node.metrics.damaged_reads += 1
            if node.disk.can_repair():  # The other node is about to serve the request.
                return ApiError(503, "Stored data is damaged", headers=RETRY_HEADERS, definite=True)
            return ApiError(500, "Stored data is damaged")
        case _:
            return None


def _write_error(message: str, node: StoreNode, *, is_definite: bool) -> ApiError:
    error = ApiError(503, message, headers=RETRY_HEADERS, definite=is_definite)
    if message.startswith((NO_REPLICA, REPLICA_TIMED_OUT)):
        error.details["reason"] = node.routing.explain_missing_replica()
    elif message == NO_LEASE:  # The lease has expired while the write was waiting.
        error.details["reason"] = node.routing.describe_availability()
    return error


def _operation_error(error: plan.OperationFailedError) -> ApiError:
    index_field: dict[str, Any] = {"index": error.index} if error.report_index else {}
    if isinstance(error.cause, kv.VersionConflictError):
        return ApiError(409, "Version mismatch", current_version=error.cause.current, **index_field)
    return ApiError(404, "Key not found", **index_field)
