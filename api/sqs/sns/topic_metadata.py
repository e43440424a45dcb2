"""Attributes, policy and tags that SNS clients keep with a topic. They are notes of the topic."""

from __future__ import annotations

from collections.abc import Mapping

from raftq.api.request.proposals import propose
from raftq.api.request.reads import try_to_catch_up
from raftq.api.sqs.errors import not_found
from raftq.api.sqs.request import SqsRequest
from raftq.queues import commands, replies
from raftq.queues.commands import TopicKey
from raftq.queues.features.metadata import Metadata


async def read(request: SqsRequest, key: TopicKey) -> Metadata:
    """Raises SqsError."""
    view = await request.linearizable_view()
    if view.topic(key) is None:
        raise not_found("topic")
    return view.topic_metadata(key)


async def change(request: SqsRequest, key: TopicKey, changes: Mapping[str, str | None]) -> None:
    """Change the notes of a topic that exists. None removes a note."""
    command = commands.DefineTopicWithMetadata(key, metadata=dict(changes), create=False)
    await propose(request.call, command, replies.TopicDefinedWithMetadata, key)
    if not request.call.node.leads():
        await try_to_catch_up(request.call)  # the client's next request to this node must find the new attributes
