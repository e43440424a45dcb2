"""Route handlers that define, read, remove and list topics and their subscriptions, and that publish messages."""

import msgspec
from msgspec import UNSET

from raftq.api.http import identifiers, problems, request_schemas
from raftq.api.http.response_schemas import (
    PublishResponse,
    PublishResult,
    RemoveTopicResponse,
    Subscription,
    SubscriptionList,
    Topic,
    TopicPage,
)
from raftq.api.http.responses import Response
from raftq.api.request import auth
from raftq.api.request.audit import RequestActivity
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import once, propose, read_before_change, request_key
from raftq.api.request.publishes import propose_publish
from raftq.api.request.reads import PAGE_MAX, int_parameter, name_parameter, requested_view
from raftq.api.routes.messages import message_options
from raftq.api.routes.messages.enqueue import build_parts
from raftq.queues import commands, replies
from raftq.queues.commands import QueueKey, TopicKey
from raftq.queues.features.topics import filters
from raftq.queues.features.topics.topics import TopicRecord
from raftq.queues.views.view import View


def _topic(ctx: RequestContext) -> TopicKey:
    """Return the key of the topic named in the path. Raises Problem 422."""
    return identifiers.queue_key(ctx.parameters[0], "topic")


def _queue(ctx: RequestContext) -> QueueKey:
    """Return the key of the queue named in a subscription's path. Raises Problem 422."""
    return identifiers.queue_key(ctx.parameters[1])


async def define(ctx: RequestContext) -> Response:
    """PUT /v1/topics/{topic}: Define a topic."""
    topic = _topic(ctx)
    payload = await ctx.decode(request_schemas.TOPIC)
    previous_partitions = read_before_change(ctx, lambda view: (stored := view.topic(topic)) and stored.partitions)
    reply, _ = await propose(ctx, commands.DefineTopic(topic, payload.partitions), replies.TopicDefined, topic)
    changes = {} if reply.partitions == previous_partitions else {"partitions": reply.partitions}
    action = "changed" if changes else ""
    if reply.created:
        action = "created"
    ctx.activity = RequestActivity(
        action, changes, previous={} if reply.created else {"partitions": previous_partitions}
    )
    return ctx.respond(_to_response(topic, reply), 201 if reply.created else 200)


def _to_response(topic: TopicKey, record: replies.TopicDefined | TopicRecord) -> Topic:
    return Topic(identifiers.queue_name(topic), record.published, record.partitions)


async def read(ctx: RequestContext) -> Response:
    """GET /v1/topics/{topic}: Read how many messages were published to a topic."""
    topic = _topic(ctx)
    record = (await requested_view(ctx)).topic(topic)
    if record is None:
        raise problems.unknown("topic", topic)
    return ctx.respond(_to_response(topic, record))


async def remove(ctx: RequestContext) -> Response:
    """DELETE /v1/topics/{topic}: Remove a topic and its subscriptions. Published messages stay in their queues."""
    topic = _topic(ctx)
    reply, _ = await propose(ctx, once(ctx, commands.DeleteTopic(topic)), replies.TopicDeleted, topic)
    return ctx.respond(RemoveTopicResponse(reply.subscriptions))


async def list_all(ctx: RequestContext) -> Response:
    """GET /v1/topics?prefix=&limit=&cursor=: List the topics by name."""
    prefix = name_parameter(ctx, "prefix")
    cursor = name_parameter(ctx, "cursor")
    limit = int_parameter(ctx, "limit", 100, minimum=1, maximum=PAGE_MAX)
    replica = ctx.node.replica

    def read_page(count: int, cursor: str | None) -> tuple[list[Topic], str | None]:
        records, cursor = replica.stale().topics(identifiers.namespace(), prefix or "", count, cursor)
        return [_to_response(topic.key, topic) for topic in records], cursor

    await requested_view(ctx)
    topics, cursor = await ctx.shared.scanner.page(ctx, limit, cursor, read_page)
    return ctx.respond(TopicPage(topics, cursor))


async def subscribe(ctx: RequestContext) -> Response:
    """PUT /v1/topics/{topic}/subscriptions/{queue}: Subscribe a queue, or change the filter of its subscription.
    A queue that does not exist is created."""
    topic = _topic(ctx)
    queue = _queue(ctx)
    # Require `produce` on the queue. Publishing checks no permission on the subscribed queues, so a token could
    # otherwise write to any queue by subscribing it.
    auth.require(ctx, "produce", ctx.parameters[1])
    payload = await ctx.decode(request_schemas.SUBSCRIPTION)
    if payload.filter is UNSET:
        stored = (await requested_view(ctx)).subscription(topic, queue)
        if stored is not None:
            return ctx.respond(_subscription(queue, stored.filter))
    text = filter_text({} if payload.filter is UNSET else payload.filter)
    previous = read_before_change(ctx, lambda view: view.subscription(topic, queue))
    reply, _ = await propose(ctx, commands.Subscribe(topic, queue, text), replies.TopicDefined, topic)
    is_same = previous is None or previous.filter == text
    change = "" if is_same else "subscription changed"
    ctx.activity = subscription_activity(queue, "subscribed" if reply.created else change)
    return ctx.respond(_subscription(queue, text), 201 if reply.created else 200)


def subscription_activity(queue: QueueKey, action: str) -> RequestActivity:
    return RequestActivity(action, {"queue": identifiers.queue_name(queue)})


def filter_text(payload: request_schemas.Filter) -> bytes:
    """Validate a message filter and return its stored form. Raises Problem 422."""
    try:
        parsed = filters.parse(msgspec.json.encode(payload))
    except (TypeError, ValueError) as error:  # a filter sent as msgpack may have values that JSON cannot encode
        raise problems.invalid("filter", str(error)) from None
    return parsed.text


def _subscription(queue: QueueKey, text: bytes, *, is_sns: bool = False) -> Subscription:
    return Subscription(identifiers.queue_name(queue), msgspec.json.decode(text), is_sns or UNSET)


async def read_subscription(ctx: RequestContext) -> Response:
    """GET /v1/topics/{topic}/subscriptions/{queue}: Read the filter of a subscription."""
    topic = _topic(ctx)
    queue = _queue(ctx)
    stored = _with_topic(await requested_view(ctx), topic).subscription(topic, queue)
    if stored is None:
        raise problems.unknown_subscription(queue)
    return ctx.respond(_subscription(queue, stored.filter))


def _with_topic(view: View, topic: TopicKey) -> View:
    """Return the view. Raises Problem 404 unless the topic exists."""
    if view.topic(topic) is None:
        raise problems.unknown("topic", topic)
    return view


async def unsubscribe(ctx: RequestContext) -> Response:
    """DELETE /v1/topics/{topic}/subscriptions/{queue}: Remove a subscription. The queue stays, with its messages."""
    topic = _topic(ctx)
    queue = _queue(ctx)
    await propose(ctx, once(ctx, commands.Unsubscribe(topic, queue)), replies.TopicDeleted, topic)
    ctx.activity = subscription_activity(queue, "unsubscribed")
    return Response(status=204, content_type="")


async def subscriptions(ctx: RequestContext) -> Response:
    """GET /v1/topics/{topic}/subscriptions?attributes=: List the subscriptions of a topic, ordered by queue. With
    `attributes`, a JSON object, list those that would get a message with these attributes."""
    topic = _topic(ctx)
    attributes = _attributes(ctx)
    view = _with_topic(await requested_view(ctx), topic)
    stored = view.subscriptions(topic)
    if attributes is not None:
        stored = [
            (queue, subscription)
            for queue, subscription in stored
            if filters.parse(subscription.filter).matches(attributes)
        ]
    listed = [
        _subscription(queue, subscription.filter, is_sns=bool(view.subscription_metadata(topic, queue)))
        for queue, subscription in stored
    ]
    return ctx.respond(SubscriptionList(listed))


def _attributes(ctx: RequestContext) -> bytes | None:
    """Return the query parameter `attributes` as compact JSON, or None if it is absent. Raises Problem 422."""
    text = ctx.query.get("attributes")
    if text is None:
        return None
    try:
        return msgspec.json.encode(msgspec.json.decode(text, type=request_schemas.Attributes))
    except (msgspec.MsgspecError, UnicodeError) as error:
        raise problems.invalid(
            "query.attributes", f"give a JSON object of texts, numbers and booleans ({error})"
        ) from error


async def publish(ctx: RequestContext) -> Response:
    """POST /v1/topics/{topic}/messages: Publish one message, or many at once, to every subscribed queue whose filter
    matches. Either all of these queues get them, or none."""
    topic = _topic(ctx)
    payload = await ctx.decode(request_schemas.PUBLISH)
    parts = await build_parts(ctx, payload)
    request = request_key(payload.request_id, payload.request_seconds)
    command = message_options.publish_command(ctx, topic, payload.messages or [payload], parts, request)
    reply, committed = await propose_publish(ctx, command)
    duplicates = reply.duplicates or [0] * len(reply.queues)
    counts = [
        PublishResult(new, duplicate_count) for new, duplicate_count in zip(reply.queues, duplicates, strict=True)
    ]
    return ctx.respond(PublishResponse(counts, committed.index), 201)
