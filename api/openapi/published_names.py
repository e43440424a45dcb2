"""The names under which the OpenAPI document publishes its schemas.

A schema is named after its class, and generated clients take their type names from the document. So a class that is
renamed after a release needs an entry here. The class name of any other schema is its published name.
"""

from typing import Any, Final

REF_PREFIX: Final = "#/components/schemas/"

#: Class name -> published name.
_PUBLISHED: Final = {
    "AckRequest": "AckGiven",
    "ActivityResponse": "Activity",
    "AddNodeRequest": "NodeGiven",
    "AddNodeResponse": "NodeAdded",
    "BackoffFields": "BackoffGiven",
    "BatchRequest": "BatchGiven",
    "BulkActionResponse": "Managed",
    "BulkActionResult": "ManagedOne",
    "CancelResponse": "MessageCancelled",
    "CreateTokenRequest": "TokenGiven",
    "CreateTokenResponse": "TokenMade",
    "EmptyRequest": "NothingGiven",
    "EndLeasesRequest": "LeasesEnd",
    "EndLeasesResponse": "LeasesEnded",
    "EnqueueRequest": "EnqueueGiven",
    "EnqueueResponse": "Enqueued",
    "EnqueueResult": "EnqueuedOne",
    "ExtendResponse": "Extended",
    "ExtendWithProgressRequest": "ReportGiven",
    "FollowUpRequest": "NextGiven",
    "GrantInfo": "GrantShown",
    "GrantRequest": "GrantGiven",
    "HistoryResponse": "History",
    "JobListItem": "JobState",
    "LeaseRequest": "LeaseGiven",
    "LeaseResponse": "Leased",
    "LeasedMessage": "MessageLeased",
    "MessageEvent": "StoryEvent",
    "MessageHistory": "MessageStory",
    "MessageIdsRequest": "MessagesGiven",
    "MessageRequest": "MessageGiven",
    "MuteRequest": "MutedGiven",
    "MutedResponse": "Muted",
    "NackRequest": "NackGiven",
    "NodeInfo": "NodeShown",
    "OperationRequest": "OperationGiven",
    "OperationResult": "OperationDone",
    "PeekedMessage": "MessagePeeked",
    "ProblemResponse": "ProblemShown",
    "ProducerInfo": "ProducerShown",
    "PublishRequest": "PublishGiven",
    "PublishResponse": "Published",
    "PublishResult": "PublishedOne",
    "PurgeRequest": "PurgeGiven",
    "PurgeResponse": "Purged",
    "QueueConsumer": "ConsumerOfQueue",
    "QueueListItem": "QueueListed",
    "QueueMatches": "MessagesOfQueue",
    "QueueRequest": "QueueGiven",
    "ReasonCount": "ReasonCounted",
    "RedriveMessagesRequest": "MessagesRedriven",
    "RedriveRequest": "RedriveGiven",
    "RejectRequest": "RejectGiven",
    "ReleaseRequest": "ReleaseGiven",
    "RemoveNodeResponse": "NodeRemoved",
    "RemoveQueueResponse": "QueueRemoved",
    "RemoveTopicResponse": "TopicRemoved",
    "RunScheduleRequest": "RunGiven",
    "ScheduleRequest": "ScheduleGiven",
    "SearchResponse": "MessagesFound",
    "SettleResponse": "Settled",
    "SettleResult": "SettledOne",
    "SubscriptionRequest": "SubscriptionGiven",
    "TextCondition": "TextGiven",
    "TokenInfo": "TokenShown",
    "TopicRequest": "TopicGiven",
    "TraceContext": "TraceGiven",
    "TransactionRequest": "TransactGiven",
    "TransactionResponse": "Transacted",
    "TransferRequest": "TransferGiven",
    "TransferResponse": "Transferred",
}


def with_published_names(document: dict[str, Any]) -> dict[str, Any]:
    """Return the document with the published name in each schema's key and title, and in each reference."""
    result: dict[str, Any] = _rename_references(document)
    schemas = {}
    for class_name, schema in result["components"]["schemas"].items():
        name = _PUBLISHED.get(class_name, class_name)
        assert name not in schemas, f"two schemas are published as {name}"
        schemas[name] = schema | {"title": name}
    result["components"]["schemas"] = schemas
    return result


def _rename_references(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _rename_references(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [_rename_references(inner) for inner in value]
    if isinstance(value, str) and value.startswith(REF_PREFIX):
        class_name = value.removeprefix(REF_PREFIX)
        return REF_PREFIX + _PUBLISHED.get(class_name, class_name)
    return value
