"""Errors with the same names and codes as in SQS, so that SDKs raise the usual exceptions."""

from collections.abc import Mapping

import msgspec

from message_queue.core.operations import Response
from message_queue.vendor.nodekit.observability.request_log import log_refusal

_PREFIX = "AWS.SimpleQueueService."
# The error codes of the older query protocol, which boto3 still reports as `Error.Code`.
_CODES: Mapping[str, str] = {
    "QueueDoesNotExist": f"{_PREFIX}NonExistentQueue",
    "QueueNameExists": "QueueAlreadyExists",
    **{
        shape: _PREFIX + shape
        for shape in (
            "BatchEntryIdsNotDistinct",
            "BatchRequestTooLong",
            "EmptyBatchRequest",
            "InvalidBatchEntryId",
            "MessageNotInflight",
            "PurgeQueueInProgress",
            "TooManyEntriesInBatchRequest",
            "UnsupportedOperation",
        )
    },
}


class SqsError(Exception):
    """An error to report to an SQS client. `shape` is the exception's name in the SQS API model."""

    def __init__(self, shape: str, message: str, status: int = 400) -> None:
        super().__init__(message)
        self.shape = shape
        self.message = message
        self.status = status

    @property
    def code(self) -> str:
        """The error's code in the query protocol."""
        return _CODES.get(self.shape, self.shape)

    @property
    def fault(self) -> str:
        """The party at fault: `Sender` for a client error, or `Receiver` for a server error."""
        return "Sender" if self.status < 500 else "Receiver"


def no_such_queue() -> SqsError:
    """Return the error for a queue that does not exist."""
    return SqsError("QueueDoesNotExist", "The specified queue does not exist.")


def invalid_parameter(message: str) -> SqsError:
    """Return an `InvalidParameterValue` error with the given message."""
    return SqsError("InvalidParameterValue", message)


def invalid_value(value: object, parameter: str, reason: str) -> SqsError:
    """Return an `InvalidParameterValue` error that names the parameter and its value."""
    return invalid_parameter(
        f"Value {value} for parameter {parameter} is invalid. Reason: {reason}"
    )


def check_range(
    value: int | None,
    parameter: str,
    low: int,
    high: int,
    reason: str = "Must be between {low} and {high}.",
) -> None:
    """Raise `SqsError` if a parameter is present and not between `low` and `high`, inclusive.

    `reason` is a template, because SQS words the error differently for each parameter.
    """
    if value is not None and not low <= value <= high:
        raise invalid_value(value, parameter, reason.format(low=low, high=high))


def missing_parameter(parameter: str) -> SqsError:
    """Return the error for a missing parameter."""
    return SqsError("MissingParameter", f"The request must contain the parameter {parameter}.")


def message_too_long(max_bytes: int) -> SqsError:
    """Return the error for a message that exceeds the size limit."""
    return invalid_parameter(
        f"One or more parameters are invalid. Reason: Message must be shorter than {max_bytes} "
        "bytes."
    )


def batch_too_long(max_bytes: int, size: int | None = None) -> SqsError:
    """Return the error for a batch whose messages together exceed the size limit."""
    message = f"Batch requests cannot be longer than {max_bytes} bytes."
    return SqsError(
        "BatchRequestTooLong", message + (f" You have sent {size} bytes." if size else "")
    )


def bad_receipt() -> SqsError:
    """Return the error for an invalid receipt handle."""
    return SqsError("ReceiptHandleIsInvalid", "The input receipt handle is invalid.")


def require_ok(response: Response) -> None:
    """Raise the matching `SqsError` unless a native response has the status 200."""
    if response.status != 200:
        raise to_sqs_error(response)


def to_sqs_error(response: Response) -> SqsError:
    """Convert a leader's error response (status 400 or above) into an `SqsError`.

    SDKs automatically retry `ServiceUnavailable`, and retry `RequestThrottled` more slowly.
    """
    log_refusal(response.status, response.body)
    body = msgspec.json.decode(response.body, type=dict[str, object])
    message = ": ".join(str(body[key]) for key in ("error", "detail") if key in body)
    if body.get("error") == "No such queue":
        return no_such_queue()
    if body.get("error") == "No such topic":
        return SqsError("NotFound", "Topic does not exist", 404)
    if response.status == 429:
        return SqsError("RequestThrottled", message, 403)
    if response.status >= 500:
        return SqsError("ServiceUnavailable", message, 503)
    return invalid_parameter(message)
