"""The SNS operations on topic tags, which are stored in the topic's metadata."""

from collections.abc import Mapping
from typing import Final

from raftq.api.sqs.errors import invalid_parameter
from raftq.api.sqs.queue_attributes import TAG_PREFIX
from raftq.api.sqs.queue_operations import removed_tags
from raftq.api.sqs.request import SqsRequest
from raftq.api.sqs.shapes import Input, Output
from raftq.api.sqs.sns import topic_metadata
from raftq.api.sqs.sns.arns import resolve_topic

#: Metadata key that marks a topic's tags as stored. A topic without this key may have been created with tags by an
#: older version, which discarded them.
TAGS_STORED_KEY: Final = "tags"
_TAGS_MAX: Final = 50


class Tag(Input):
    Key: str
    Value: str


class TagResourceInput(Input):
    ResourceArn: str
    Tags: list[Tag]


class UntagResourceInput(Input):
    ResourceArn: str
    TagKeys: list[str]


class ListTagsForResourceInput(Input):
    ResourceArn: str


class ListTagsForResourceResponse(Output):
    Tags: list[Tag]


class TagsChanged(Output):
    """The empty response of TagResource and UntagResource."""


def tag_metadata(tags: list[Tag], metadata: Mapping[str, str]) -> dict[str, str]:
    """Validate new tags, and return the metadata entries that store them. Raises SqsError."""
    if len(tags) > _TAGS_MAX:
        raise invalid_parameter(f"A topic has at most {_TAGS_MAX} tags")
    entries = {TAG_PREFIX + tag.Key: tag.Value for tag in tags}
    if len(entries) < len(tags):
        raise invalid_parameter("Duplicated keys are not allowed.")
    if not all(0 < len(tag.Key) <= 128 and len(tag.Value) <= 256 for tag in tags):
        raise invalid_parameter("A tag has a key of 1 to 128 characters, and a value of 256")
    if len(entries.keys() | {name for name in metadata if name.startswith(TAG_PREFIX)}) > _TAGS_MAX:
        raise invalid_parameter(f"A topic has at most {_TAGS_MAX} tags")
    return entries


async def tag_resource(request: SqsRequest, params: TagResourceInput) -> TagsChanged:
    key = resolve_topic(request, params.ResourceArn, "admin", "ResourceArn")
    await topic_metadata.change(
        request, key, {TAGS_STORED_KEY: "", **tag_metadata(params.Tags, await topic_metadata.read(request, key))}
    )
    return TagsChanged()


async def untag_resource(request: SqsRequest, params: UntagResourceInput) -> TagsChanged:
    key = resolve_topic(request, params.ResourceArn, "admin", "ResourceArn")
    removed = removed_tags(params.TagKeys, await topic_metadata.read(request, key))
    await topic_metadata.change(request, key, {TAGS_STORED_KEY: "", **removed})
    return TagsChanged()


async def list_tags_for_resource(request: SqsRequest, params: ListTagsForResourceInput) -> ListTagsForResourceResponse:
    metadata = await topic_metadata.read(request, resolve_topic(request, params.ResourceArn, None, "ResourceArn"))
    tags = [Tag(name.removeprefix(TAG_PREFIX), text) for name, text in metadata.items() if name.startswith(TAG_PREFIX)]
    return ListTagsForResourceResponse(tags)
