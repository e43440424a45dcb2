"""The request and response types of the SQS API version 2012-11-05, named as on AWS.

A test compares them with AWS's model.
"""

import msgspec


class Input(msgspec.Struct, gc=False):
    """Base class of requests and of the structures nested in them."""


class Output(msgspec.Struct, omit_defaults=True, gc=False):
    """Base class of responses and of the structures nested in them.

    Clients treat an empty list as a result, so handlers pass None to omit it.
    """


class Entry(Input):
    """Base class of the entries of a batch request."""

    Id: str


class AddPermissionRequest(Input):
    QueueUrl: str
    Label: str
    AWSAccountIds: list[str]
    Actions: list[str]


class CancelMessageMoveTaskRequest(Input):
    TaskHandle: str


class CancelMessageMoveTaskResult(Output):
    ApproximateNumberOfMessagesMoved: int | None = None


class ChangeMessageVisibilityRequest(Input):
    QueueUrl: str
    ReceiptHandle: str
    VisibilityTimeout: int


class ChangeMessageVisibilityBatchRequestEntry(Entry):
    ReceiptHandle: str
    VisibilityTimeout: int | None = None


class ChangeMessageVisibilityBatchRequest(Input):
    QueueUrl: str
    Entries: list[ChangeMessageVisibilityBatchRequestEntry]


class ChangeMessageVisibilityBatchResultEntry(Output):
    Id: str


class BatchResultErrorEntry(Output):
    Id: str
    SenderFault: bool
    Code: str
    Message: str | None = None


class ChangeMessageVisibilityBatchResult(Output):
    Successful: list[ChangeMessageVisibilityBatchResultEntry] | None = None
    Failed: list[BatchResultErrorEntry] | None = None


class CreateQueueRequest(Input):
    QueueName: str
    Attributes: dict[str, str] | None = None
    tags: dict[str, str] | None = None


class CreateQueueResult(Output):
    QueueUrl: str | None = None


class DeleteMessageRequest(Input):
    QueueUrl: str
    ReceiptHandle: str


class DeleteMessageBatchRequestEntry(Entry):
    ReceiptHandle: str


class DeleteMessageBatchRequest(Input):
    QueueUrl: str
    Entries: list[DeleteMessageBatchRequestEntry]


class DeleteMessageBatchResultEntry(Output):
    Id: str


class DeleteMessageBatchResult(Output):
    Successful: list[DeleteMessageBatchResultEntry] | None = None
    Failed: list[BatchResultErrorEntry] | None = None


class DeleteQueueRequest(Input):
    QueueUrl: str


class GetQueueAttributesRequest(Input):
    QueueUrl: str
    AttributeNames: list[str] | None = None


class GetQueueAttributesResult(Output):
    Attributes: dict[str, str] | None = None


class GetQueueUrlRequest(Input):
    QueueName: str
    QueueOwnerAWSAccountId: str | None = None


class GetQueueUrlResult(Output):
    QueueUrl: str | None = None


class ListDeadLetterSourceQueuesRequest(Input):
    QueueUrl: str
    NextToken: str | None = None
    MaxResults: int | None = None


class ListDeadLetterSourceQueuesResult(Output):
    queueUrls: list[str]  # noqa: N815 - its name on AWS
    NextToken: str | None = None


class ListMessageMoveTasksRequest(Input):
    SourceArn: str
    MaxResults: int | None = None


class ListMessageMoveTasksResultEntry(Output):
    TaskHandle: str | None = None
    Status: str | None = None
    SourceArn: str | None = None
    DestinationArn: str | None = None
    MaxNumberOfMessagesPerSecond: int | None = None
    ApproximateNumberOfMessagesMoved: int | None = None
    ApproximateNumberOfMessagesToMove: int | None = None
    FailureReason: str | None = None
    StartedTimestamp: int | None = None


class ListMessageMoveTasksResult(Output):
    Results: list[ListMessageMoveTasksResultEntry] | None = None


class ListQueueTagsRequest(Input):
    QueueUrl: str


class ListQueueTagsResult(Output):
    Tags: dict[str, str] | None = None


class ListQueuesRequest(Input):
    QueueNamePrefix: str | None = None
    NextToken: str | None = None
    MaxResults: int | None = None


class ListQueuesResult(Output):
    QueueUrls: list[str] | None = None
    NextToken: str | None = None


class PurgeQueueRequest(Input):
    QueueUrl: str


class ReceiveMessageRequest(Input):
    QueueUrl: str
    AttributeNames: list[str] | None = None
    MessageSystemAttributeNames: list[str] | None = None
    MessageAttributeNames: list[str] | None = None
    MaxNumberOfMessages: int | None = None
    VisibilityTimeout: int | None = None
    WaitTimeSeconds: int | None = None
    ReceiveRequestAttemptId: str | None = None


class MessageAttributeValue(Input):
    DataType: str
    StringValue: str | None = None
    BinaryValue: bytes | None = None


class Message(Output):
    MessageId: str | None = None
    ReceiptHandle: str | None = None
    MD5OfBody: str | None = None
    Body: str | None = None
    Attributes: dict[str, str] | None = None
    MD5OfMessageAttributes: str | None = None
    MessageAttributes: dict[str, MessageAttributeValue] | None = None


class ReceiveMessageResult(Output):
    Messages: list[Message] | None = None


class RemovePermissionRequest(Input):
    QueueUrl: str
    Label: str


class SendMessageRequest(Input):
    QueueUrl: str
    MessageBody: str
    DelaySeconds: int | None = None
    MessageAttributes: dict[str, MessageAttributeValue] | None = None
    MessageSystemAttributes: dict[str, MessageAttributeValue] | None = None
    MessageDeduplicationId: str | None = None
    MessageGroupId: str | None = None


class SendMessageResult(Output):
    MD5OfMessageBody: str | None = None
    MD5OfMessageAttributes: str | None = None
    MD5OfMessageSystemAttributes: str | None = None
    MessageId: str | None = None
    SequenceNumber: str | None = None


class SendMessageBatchRequestEntry(Entry):
    MessageBody: str
    DelaySeconds: int | None = None
    MessageAttributes: dict[str, MessageAttributeValue] | None = None
    MessageSystemAttributes: dict[str, MessageAttributeValue] | None = None
    MessageDeduplicationId: str | None = None
    MessageGroupId: str | None = None


class SendMessageBatchRequest(Input):
    QueueUrl: str
    Entries: list[SendMessageBatchRequestEntry]


class SendMessageBatchResultEntry(Output):
    Id: str
    MessageId: str
    MD5OfMessageBody: str
    MD5OfMessageAttributes: str | None = None
    MD5OfMessageSystemAttributes: str | None = None
    SequenceNumber: str | None = None


class SendMessageBatchResult(Output):
    Successful: list[SendMessageBatchResultEntry] | None = None
    Failed: list[BatchResultErrorEntry] | None = None


class SetQueueAttributesRequest(Input):
    QueueUrl: str
    Attributes: dict[str, str]


class StartMessageMoveTaskRequest(Input):
    SourceArn: str
    DestinationArn: str | None = None
    MaxNumberOfMessagesPerSecond: int | None = None


class StartMessageMoveTaskResult(Output):
    TaskHandle: str | None = None


class TagQueueRequest(Input):
    QueueUrl: str
    Tags: dict[str, str]


class UntagQueueRequest(Input):
    QueueUrl: str
    TagKeys: list[str]
