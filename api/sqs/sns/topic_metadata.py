"""Reads and changes a topic's metadata, in which SNS attributes, the policy and tags are stored."""

from collections.abc import Mapping

from raftq.api.request.proposals import propose
from raftq.api.request.reads import try_to_catch_up
from raftq.api.sqs.errors import not_found
from raftq.api.sqs.request import SqsRequest
from raftq.queues import commands, replies
from raftq.queues.commands import TopicKey
from raftq.queues.features.metadata import Metadata


async def read(request: SqsRequest, key: TopicKey) -> Metadata:
    """Return the topic's current metadata. Raises SqsError if the topic does not exist."""
    view = await request.linearizable_view()
    if view.topic(key) is None:
        raise not_found("topic")
    return view.topic_metadata(key)


async def change(request: SqsRequest, key: TopicKey, changes: Mapping[str, str | None]) -> None:
    """Change the metadata of an existing topic. A value of None removes the entry."""
    command = commands.DefineTopicWithMetadata(key, metadata=dict(changes), create=False)
    await propose(request.ctx, command, replies.TopicDefinedWithMetadata, key)
    if not request.ctx.node.leads():
        # read-your-writes: the client's next request to this node must see the new attributes
        await try_to_catch_up(request.ctx)
