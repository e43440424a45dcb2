"""The errors of the SQS and SNS APIs, and their mapping from raftq's own errors.

Each error has a name, a code by which older SDKs know it, and an HTTP status.
"""

from typing import Final

from raftq.api.http.problems import Problem

_CODE_PREFIX: Final = "AWS.SimpleQueueService."
#: Error name -> (code in the query protocol, HTTP status).
ERRORS: Final = {
    "AccessDeniedException": ("AccessDenied", 403),
    "BatchEntryIdsNotDistinct": (_CODE_PREFIX + "BatchEntryIdsNotDistinct", 400),
    "BatchRequestTooLong": (_CODE_PREFIX + "BatchRequestTooLong", 400),
    "EmptyBatchRequest": (_CODE_PREFIX + "EmptyBatchRequest", 400),
    "IncompleteSignatureException": ("IncompleteSignature", 400),
    "InternalFailure": ("InternalFailure", 500),
    "InvalidAction": ("InvalidAction", 400),
    "InvalidAttributeName": ("InvalidAttributeName", 400),
    "InvalidAttributeValue": ("InvalidAttributeValue", 400),
    "InvalidBatchEntryId": (_CODE_PREFIX + "InvalidBatchEntryId", 400),
    "InvalidClientTokenId": ("InvalidClientTokenId", 403),
    "InvalidMessageContents": ("InvalidMessageContents", 400),
    "InvalidParameterException": ("InvalidParameter", 400),
    "InvalidParameterValueException": ("InvalidParameterValue", 400),
    "InvalidSignatureException": ("SignatureDoesNotMatch", 403),
    "MessageNotInflight": (_CODE_PREFIX + "MessageNotInflight", 400),
    "MissingAuthenticationTokenException": ("MissingAuthenticationToken", 403),
    "MissingRequiredParameterException": ("MissingParameter", 400),
    "NotFoundException": ("NotFound", 404),
    "OverLimit": ("OverLimit", 403),
    "PurgeQueueInProgress": (_CODE_PREFIX + "PurgeQueueInProgress", 403),
    "QueueDoesNotExist": (_CODE_PREFIX + "NonExistentQueue", 400),
    "QueueNameExists": ("QueueAlreadyExists", 400),
    "ReceiptHandleIsInvalid": ("ReceiptHandleIsInvalid", 400),
    "ResourceNotFoundException": ("ResourceNotFoundException", 404),
    "ServiceUnavailable": ("ServiceUnavailable", 503),
    "SubscriptionLimitExceededException": ("SubscriptionLimitExceeded", 403),
    "TooManyEntriesInBatchRequest": (_CODE_PREFIX + "TooManyEntriesInBatchRequest", 400),
    "TopicLimitExceededException": ("TopicLimitExceeded", 403),
    "ValidationException": ("ValidationError", 400),
    "UnsupportedOperation": (_CODE_PREFIX + "UnsupportedOperation", 400),
}
#: Error name -> its code in SNS, where that differs from the SQS code by more than the prefix.
_SNS_CODES: Final = {
    "AccessDeniedException": "AuthorizationError",
    "InternalFailure": "InternalError",
    "InvalidMessageContents": "InvalidParameter",
    "InvalidParameterValueException": "InvalidParameter",
    "MissingRequiredParameterException": "InvalidParameter",
    "QueueDoesNotExist": "InvalidParameter",
    "UnsupportedOperation": "InvalidParameter",
}
#: `reason` of a conflict Problem -> SQS error name, for reasons that have a specific error.
_CONFLICT_ERRORS: Final = {
    "too_many_subscriptions": "SubscriptionLimitExceededException",
    "too_many_topics": "TopicLimitExceededException",
    "version": "ServiceUnavailable",
}
#: Kind of a raftq Problem -> name of the equivalent SQS error.
_PROBLEM_ERRORS: Final = {
    "conflict": "UnsupportedOperation",
    "forbidden": "AccessDeniedException",
    "gone": "ReceiptHandleIsInvalid",
    "headers-too-large": "InvalidParameterValueException",
    "invalid": "InvalidParameterValueException",
    "malformed": "InvalidParameterValueException",
    "too-large": "InvalidParameterValueException",
    "unauthorized": "InvalidClientTokenId",
    "unknown-message": "ReceiptHandleIsInvalid",
    "unknown-queue": "QueueDoesNotExist",
    "unknown-redrive": "ResourceNotFoundException",
    "unsupported-media-type": "InvalidParameterValueException",
}


class SqsError(Exception):
    """An error response of the SQS or SNS API. `name` is a key of `ERRORS`."""

    def __init__(self, name: str, message: str) -> None:
        super().__init__(message)
        self.name = name
        self.message = message
        self.code, self.status = ERRORS[name]

    @property
    def is_sender_fault(self) -> bool:
        """True for a client error: retrying the same request would fail again."""
        return self.status < 500


def from_problem(problem: Problem) -> SqsError:
    """Convert a raftq Problem to the equivalent SQS error.

    SDKs retry only after 500, 502, 503 and 504, so overload, a full queue and an unknown outcome all become 503.
    """
    if problem.kind == "unknown-queue":
        return unknown_queue()
    if problem.kind in ("unknown-topic", "unknown-subscription"):
        return not_found(problem.kind.partition("-")[2])
    if problem.kind == "internal":
        return SqsError("InternalFailure", problem.detail)
    if problem.kind == "conflict" and problem.fields.get("reason") in _CONFLICT_ERRORS:
        return SqsError(_CONFLICT_ERRORS[problem.fields["reason"]], problem.detail)
    return SqsError(_PROBLEM_ERRORS.get(problem.kind, "ServiceUnavailable"), problem.detail)


def sns_code(error: SqsError, operation: str) -> str:
    """Return the code that SNS uses for this error in this operation."""
    if error.name == "InvalidParameterValueException" and operation.startswith("Publish"):
        return "ParameterValueInvalid"
    return _SNS_CODES.get(error.name, error.code.removeprefix(_CODE_PREFIX))


def invalid(parameter: str, value: object, reason: str) -> SqsError:
    """Return the error for an invalid parameter value, with the same wording as AWS."""
    text = f"Value {value!s:.200} for parameter {parameter} is invalid. Reason: {reason}"
    return SqsError("InvalidParameterValueException", text)


def missing(parameter: str) -> SqsError:
    return SqsError("MissingRequiredParameterException", f"The request must contain the parameter {parameter}.")


def invalid_parameter(detail: str) -> SqsError:
    """Return the error of SNS for an invalid request."""
    return SqsError("InvalidParameterException", f"Invalid parameter: {detail}")


def not_found(kind: str) -> SqsError:
    """Return the error of SNS for a missing topic or subscription."""
    return SqsError("NotFoundException", f"{kind.capitalize()} does not exist")


def unknown_queue() -> SqsError:
    return SqsError("QueueDoesNotExist", "The specified queue does not exist.")
