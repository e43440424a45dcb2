"""The table of supported SNS operations and their handlers. SNS SDKs use only the query protocol."""

from typing import Final

from raftq.api.request.audit import RouteActivity
from raftq.api.sqs.operation import Operation
from raftq.api.sqs.sns import permissions, publishing, subscriptions, tags, topics

#: API version that every SNS request names. It distinguishes operations that have the same name in SQS.
VERSION: Final = "2010-03-31"

_CHANGED: Final = RouteActivity("changed", "topic")

SNS_OPERATIONS: Final = {
    "AddPermission": Operation(permissions.AddPermissionInput, permissions.add_permission, _CHANGED),
    "ConfirmSubscription": Operation(subscriptions.ConfirmSubscriptionInput, subscriptions.confirm),
    "CreateTopic": Operation(topics.CreateTopicInput, topics.create_topic, RouteActivity("created", "topic")),
    "DeleteTopic": Operation(topics.TopicInput, topics.delete_topic, RouteActivity("deleted", "topic")),
    "GetSubscriptionAttributes": Operation(subscriptions.SubscriptionInput, subscriptions.get_attributes),
    "GetTopicAttributes": Operation(topics.TopicInput, topics.get_topic_attributes),
    "ListSubscriptions": Operation(subscriptions.ListSubscriptionsInput, subscriptions.list_all),
    "ListSubscriptionsByTopic": Operation(subscriptions.ListByTopicInput, subscriptions.list_by_topic),
    "ListTagsForResource": Operation(tags.ListTagsForResourceInput, tags.list_tags_for_resource),
    "ListTopics": Operation(topics.ListTopicsInput, topics.list_topics),
    "Publish": Operation(publishing.PublishInput, publishing.publish),
    "PublishBatch": Operation(publishing.PublishBatchInput, publishing.publish_batch),
    "RemovePermission": Operation(permissions.RemovePermissionInput, permissions.remove_permission, _CHANGED),
    "SetSubscriptionAttributes": Operation(
        subscriptions.SetSubscriptionAttributesInput,
        subscriptions.set_attributes,
        RouteActivity("subscription changed", "topic"),
    ),
    "SetTopicAttributes": Operation(topics.SetTopicAttributesInput, topics.set_topic_attributes, _CHANGED),
    "Subscribe": Operation(subscriptions.SubscribeInput, subscriptions.subscribe, RouteActivity("subscribed", "topic")),
    "TagResource": Operation(tags.TagResourceInput, tags.tag_resource, _CHANGED),
    "Unsubscribe": Operation(
        subscriptions.SubscriptionInput, subscriptions.unsubscribe, RouteActivity("unsubscribed", "topic")
    ),
    "UntagResource": Operation(tags.UntagResourceInput, tags.untag_resource, _CHANGED),
}
