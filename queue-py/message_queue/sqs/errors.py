"""Errors as SQS words them, so that the exceptions that programs catch are raised."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from message_queue.core.operations import Response

_PREFIX = "AWS.SimpleQueueService."
# What the older protocol calls them, and what boto3 still gives as `Error.Code`.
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
    """`shape`: the exception's name in SQS's model."""

    def __init__(self, shape: str, message: str, status: int = 400) -> None:
        super().__init__(message)
        self.shape = shape
        self.message = message
        self.status = status

    @property
    def code(self) -> str:
        return _CODES.get(self.shape, self.shape)

    @property
    def fault(self) -> str:
        return "Sender" if self.status < 500 else "Receiver"


def no_such_queue() -> SqsError:
    return SqsError("QueueDoesNotExist", "The specified queue does not exist.")


def invalid(message: str) -> SqsError:
    """A parameter is not what it may be."""
    return SqsError("InvalidParameterValue", message)


def invalid_value(value: object, parameter: str, reason: str) -> SqsError:
    return invalid(f"Value {value} for parameter {parameter} is invalid. Reason: {reason}")


def missing(parameter: str) -> SqsError:
    return SqsError("MissingParameter", f"The request must contain the parameter {parameter}.")


def bad_receipt() -> SqsError:
    return SqsError("ReceiptHandleIsInvalid", "The input receipt handle is invalid.")


def refused(answer: Response) -> SqsError:
    """What the queue's refusal (400 and above) is in SQS's words. SDKs try again by themselves
    after a 503, and slower when throttled."""
    said = msgspec.json.decode(answer.body, type=dict[str, object])
    sentence = ": ".join(str(said[key]) for key in ("error", "detail") if key in said)
    if answer.status == 429:
        return SqsError("RequestThrottled", sentence, 403)
    if answer.status >= 500:
        return SqsError("ServiceUnavailable", sentence, 503)
    return invalid(sentence)
