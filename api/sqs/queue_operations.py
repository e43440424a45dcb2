"""The SQS operations that manage queues: create, list, configure, tag, purge and delete them, and edit their
permissions.
"""

import re
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from raftq.api.http import identifiers
from raftq.api.request.audit import RequestActivity, activity_for_messages
from raftq.api.request.proposals import propose, read_before_change
from raftq.api.request.reads import try_to_catch_up
from raftq.api.routes import queues
from raftq.api.sqs import aws_identifiers, queue_attributes, shapes
from raftq.api.sqs.errors import SqsError, invalid, missing
from raftq.api.sqs.queue_attributes import CREATED, FIFO_SUFFIX, MODIFIED, TAG_PREFIX, invalid_value
from raftq.api.sqs.request import SqsRequest
from raftq.queues import commands, replies
from raftq.queues.commands import DefineQueueWithInitialOptions, DefineQueueWithMetadata, QueueSettings
from raftq.queues.features.metadata import METADATA_BYTES_MAX
from raftq.queues.views.view import QueueInfo, View

_NAME_CHARACTERS_MAX: Final = 80
_NAME_PATTERN: Final = re.compile("[A-Za-z0-9_-]+")
_NAME_RULE: Final = "Can only include alphanumeric characters, hyphens, or underscores. 1 to 80 in length"
_FIFO_NAME_RULE: Final = (
    "The name of a FIFO queue can only include alphanumeric characters, hyphens, or underscores, must end with .fifo "
    "suffix and be 1 to 80 in length."
)
#: Actions that a permission can allow.
_ACTIONS: Final = (
    *("*", "ChangeMessageVisibility", "DeleteMessage", "GetQueueAttributes", "GetQueueUrl"),
    *("ListDeadLetterSourceQueues", "PurgeQueue", "ReceiveMessage", "SendMessage"),
)
_ACTIONS_MAX: Final = 7
_TAGS_MAX: Final = 50
_PAGE_MAX: Final = 1000
#: Maximum length of a permission's label.
_LABEL_CHARACTERS_MAX: Final = 80


async def create_queue(request: SqsRequest, params: shapes.CreateQueueRequest) -> shapes.CreateQueueResult:
    name = _checked_name(params.QueueName)
    request.ctx.parameters = [name]
    request.require("admin", name)
    wanted = params.Attributes or {}
    is_fifo = name.endswith(FIFO_SUFFIX)
    if is_fifo != (wanted.get("FifoQueue", "").lower() == "true"):
        raise SqsError("InvalidParameterValueException", _FIFO_NAME_RULE if not is_fifo else _NAME_RULE)
    changed = queue_attributes.parse_change(name, wanted)
    await _check_dead_letter_queue(request, name, changed.settings)
    settings = replace(changed.settings, max_leased_per_group=1) if is_fifo else changed.settings
    now = str(int(time.time()))
    metadata = {CREATED: now, MODIFIED: now} | changed.metadata | _tag_metadata(name, params.tags or {}, {})
    command = DefineQueueWithInitialOptions(
        identifiers.queue_key(name), settings, only=None, metadata=metadata, only_new=True, options={"fair": 1}
    )
    reply = await _define_queue(request, command)
    if not reply.created:
        view, info = await request.read_queue(name)
        existing = queue_attributes.describe(view, name, info, reply.metadata, request.region)
        differing = queue_attributes.first_difference(wanted, existing)
        if differing is not None:
            detail = "A queue already exists with the same name and a different value for attribute"
            raise SqsError("QueueNameExists", f"{detail} {differing}")
    return shapes.CreateQueueResult(QueueUrl=aws_identifiers.queue_url(request.base_url, name))


def _checked_name(name: str) -> str:
    """Return the name if it is a valid SQS queue name. Raises SqsError."""
    if len(name) > _NAME_CHARACTERS_MAX or not _NAME_PATTERN.fullmatch(name.removesuffix(FIFO_SUFFIX)):
        raise SqsError("InvalidParameterValueException", _NAME_RULE)
    return name


async def _check_dead_letter_queue(request: SqsRequest, name: str, settings: QueueSettings) -> None:
    """Check that queue `name` may use the dead-letter queue in its new settings. Raises SqsError."""
    if settings.dead_letter_queue is None:
        return
    target = identifiers.queue_name(settings.dead_letter_queue)
    request.require("produce", target)
    view = await request.linearizable_view()
    if view.queue(settings.dead_letter_queue) is None:
        raise invalid_value("RedrivePolicy", "The dead-letter queue does not exist.")
    if target.endswith(FIFO_SUFFIX) != name.endswith(FIFO_SUFFIX):
        raise invalid_value("RedrivePolicy", "A dead-letter queue is of the same type as its source.")
    policy = view.metadata(settings.dead_letter_queue).get("RedriveAllowPolicy")
    if not queue_attributes.allows_source(policy, aws_identifiers.queue_arn(request.region, name)):
        raise invalid_value("RedrivePolicy", f"The RedriveAllowPolicy of {target} does not allow this source.")


async def _define_queue(request: SqsRequest, command: DefineQueueWithMetadata) -> replies.QueueDefinedWithMetadata:
    """Propose the command that creates or changes the queue, and record the changes for the audit log."""
    ctx = request.ctx
    queue = command.queue
    previous = read_before_change(ctx, lambda view: (view.queue(queue), dict(view.metadata(queue))))
    info, metadata = previous or (None, {})
    reply, _ = await propose(ctx, command, replies.QueueDefinedWithMetadata, queue)
    if not ctx.node.leads():
        # read-your-writes: the client's next request to this node must see the new attributes
        await try_to_catch_up(ctx)
    done = queues.settings_activity(info, reply.settings, info.options if info else {}, created=reply.created)
    is_known = reply.created or info is not None
    differing = {name for name, _ in reply.metadata.items() ^ metadata.items() if is_known} - {CREATED, MODIFIED}
    metadata_changes = {name: reply.metadata.get(name) for name in sorted(differing)}
    ctx.activity = RequestActivity(
        done.action or ("changed" if metadata_changes else ""),
        {**done.changes, **metadata_changes},
        previous={} if reply.created else {**done.previous, **{name: metadata.get(name) for name in differing}},
    )
    return reply


async def _change_metadata(request: SqsRequest, url: str, metadata: Mapping[str, str | None]) -> None:
    name = request.resolve_queue(url, "admin")
    command = DefineQueueWithMetadata(
        identifiers.queue_key(name), QueueSettings(), create=False, only=[], metadata=dict(metadata)
    )
    await _define_queue(request, command)


async def set_queue_attributes(request: SqsRequest, params: shapes.SetQueueAttributesRequest) -> None:
    name = request.resolve_queue(params.QueueUrl, "admin")
    wanted: Mapping[str, str] = params.Attributes
    if "MessageRetentionPeriod" in wanted:
        view = await request.linearizable_view()
        wanted = queue_attributes.without_inherited(view, identifiers.queue_key(name), wanted)

    changed = queue_attributes.parse_change(name, wanted)
    await _check_dead_letter_queue(request, name, changed.settings)
    metadata = changed.metadata | {MODIFIED: str(int(time.time()))}
    command = DefineQueueWithMetadata(
        identifiers.queue_key(name), changed.settings, create=False, only=changed.changed_settings, metadata=metadata
    )
    await _define_queue(request, command)


async def get_queue_attributes(
    request: SqsRequest, params: shapes.GetQueueAttributesRequest
) -> shapes.GetQueueAttributesResult:
    name = request.resolve_queue(params.QueueUrl, None)
    view, info = await request.read_queue(name)
    described = queue_attributes.describe(view, name, info, view.metadata(info.key), request.region)
    return shapes.GetQueueAttributesResult(Attributes=queue_attributes.select(described, params.AttributeNames) or None)


async def get_queue_url(request: SqsRequest, params: shapes.GetQueueUrlRequest) -> shapes.GetQueueUrlResult:
    account = params.QueueOwnerAWSAccountId
    name = request.resolve_queue(f"/{account}/{params.QueueName}" if account else params.QueueName, None)
    await request.read_queue(name)
    return shapes.GetQueueUrlResult(QueueUrl=aws_identifiers.queue_url(request.base_url, name))


async def list_queues(request: SqsRequest, params: shapes.ListQueuesRequest) -> shapes.ListQueuesResult:
    urls, token = await _list_page(
        request, params.QueueNamePrefix or "", params.NextToken, params.MaxResults, lambda _: True
    )
    # As on AWS, a request without MaxResults gets only one page.
    return shapes.ListQueuesResult(QueueUrls=urls or None, NextToken=token if params.MaxResults else None)


async def list_dead_letter_source_queues(
    request: SqsRequest, params: shapes.ListDeadLetterSourceQueuesRequest
) -> shapes.ListDeadLetterSourceQueuesResult:
    name = request.resolve_queue(params.QueueUrl, None)
    _, target = await request.read_queue(name)
    urls, token = await _list_page(request, "", params.NextToken, params.MaxResults, _sends_to(request, target.key))
    return shapes.ListDeadLetterSourceQueuesResult(queueUrls=urls, NextToken=token)


def _sends_to(request: SqsRequest, target: str) -> Callable[[QueueInfo], bool]:
    """Return a test of whether a queue sends its dead letters to `target`."""
    return lambda info: request.ctx.node.replica.stale().dead_letters_to(info.key, info.settings) == target


async def _list_page(
    request: SqsRequest, prefix: str, cursor: str | None, limit: int | None, matches: Callable[[QueueInfo], bool]
) -> tuple[list[str], str | None]:
    """Return the URLs of one page of queues that satisfy `matches` and that the client may see, and the NextToken."""
    if limit is not None and not 1 <= limit <= _PAGE_MAX:
        raise invalid("MaxResults", limit, f"Must be between 1 and {_PAGE_MAX:,}, if provided.")
    ctx = request.ctx
    replica = request.ctx.node.replica
    base_url = request.base_url

    def read(count: int, cursor: str | None) -> tuple[list[str], str | None]:
        infos, cursor = replica.stale().queues(identifiers.namespace(), prefix, count, cursor, oldest=False)
        queue_names = [identifiers.queue_name(info.key) for info in infos if matches(info)]
        return [aws_identifiers.queue_url(base_url, name) for name in queue_names if request.may_see(name)], cursor

    await request.linearizable_view()
    return await ctx.shared.scanner.page(ctx, limit or _PAGE_MAX, cursor, read)


async def dead_letter_sources(request: SqsRequest, dead_letter_queue: str, limit: int) -> list[str]:
    """Return the URLs of up to `limit` queues that send their dead letters to `dead_letter_queue`."""
    cursor: str | None = None
    urls: list[str] = []
    while len(urls) < limit:
        more, cursor = await _list_page(request, "", cursor, limit, _sends_to(request, dead_letter_queue))
        urls += more
        if cursor is None:
            break
    return urls


async def delete_queue(request: SqsRequest, params: shapes.DeleteQueueRequest) -> None:
    key = identifiers.queue_key(request.resolve_queue(params.QueueUrl, "admin"))
    command = commands.once(commands.DeleteQueue(key), request.idempotency_key())
    reply, _ = await propose(request.ctx, command, replies.QueueDeleted, key)
    request.ctx.activity = RequestActivity(changes={"messages": reply.messages})


async def purge_queue(request: SqsRequest, params: shapes.PurgeQueueRequest) -> None:
    key = identifiers.queue_key(request.resolve_queue(params.QueueUrl, "admin"))
    reply, _ = await propose(
        request.ctx, commands.PurgeQueueAndIds(key, request.idempotency_key()), replies.Purged, key
    )
    request.ctx.activity = activity_for_messages(reply.messages)


async def tag_queue(request: SqsRequest, params: shapes.TagQueueRequest) -> None:
    name = request.resolve_queue(params.QueueUrl, "admin")
    if not params.Tags:
        raise missing("Tags")
    view, info = await request.read_queue(name)
    await _change_metadata(request, params.QueueUrl, _tag_metadata(name, params.Tags, view.metadata(info.key)))


def _tag_metadata(name: str, tags: Mapping[str, str], metadata: Mapping[str, str]) -> dict[str, str | None]:
    """Validate new tags, and return the metadata entries that store them. Raises SqsError."""
    existing = {entry.removeprefix(TAG_PREFIX) for entry in metadata if entry.startswith(TAG_PREFIX)}
    if len(tags) > _TAGS_MAX or len(tags.keys() | existing) > _TAGS_MAX:
        raise SqsError("InvalidParameterValueException", f"Too many tags added for queue {name}.")
    if not all(0 < len(key) <= 128 and len(value) <= 256 for key, value in tags.items()):
        raise SqsError("InvalidParameterValueException", "A tag has a key of 1 to 128 characters, and a value of 256.")
    return {TAG_PREFIX + key: value for key, value in tags.items()}


def removed_tags(keys: list[str], metadata: Mapping[str, str]) -> dict[str, str | None]:
    """Return the metadata changes that remove these tags.

    Of a long list, only the existing tags are named, because every node has to apply each change.
    """
    existing = {name.removeprefix(TAG_PREFIX) for name in metadata if name.startswith(TAG_PREFIX)}
    return {TAG_PREFIX + key: None for key in (keys if len(keys) <= _TAGS_MAX else sorted(existing.intersection(keys)))}


async def untag_queue(request: SqsRequest, params: shapes.UntagQueueRequest) -> None:
    if not params.TagKeys:
        detail = "Tag keys must be between 1 and 128 characters in length."
        raise SqsError("InvalidParameterValueException", detail)
    view, info = await request.read_queue(request.resolve_queue(params.QueueUrl, "admin"))
    await _change_metadata(request, params.QueueUrl, removed_tags(params.TagKeys, view.metadata(info.key)))


async def list_queue_tags(request: SqsRequest, params: shapes.ListQueueTagsRequest) -> shapes.ListQueueTagsResult:
    view, info = await request.read_queue(request.resolve_queue(params.QueueUrl, None))
    metadata = view.metadata(info.key)
    tags = {name.removeprefix(TAG_PREFIX): text for name, text in metadata.items() if name.startswith(TAG_PREFIX)}
    return shapes.ListQueueTagsResult(Tags=tags or None)


# Permissions are stored and returned, but have no effect: raftq's tokens control access.


async def add_permission(request: SqsRequest, params: shapes.AddPermissionRequest) -> None:
    name = request.resolve_queue(params.QueueUrl, "admin")
    if not params.Actions:
        raise missing("Actions")
    if len(params.Actions) > _ACTIONS_MAX:
        detail = f"{len(params.Actions)} Actions were found, maximum allowed is {_ACTIONS_MAX}."
        raise SqsError("OverLimit", detail)
    if not params.AWSAccountIds:
        raise invalid("PrincipalId", "[]", "Unable to verify.")
    for action in params.Actions:
        if action not in _ACTIONS:
            reason = "Only the queue owner is allowed to invoke this action."
            raise invalid("ActionName", f"SQS:{action}", reason)
    if len(params.Label) > _LABEL_CHARACTERS_MAX:
        raise invalid("Label", params.Label, f"A label has at most {_LABEL_CHARACTERS_MAX} characters.")
    policy, statements = _read_policy(request, *await request.read_queue(name))
    if any(existing.get("Sid") == params.Label for existing in statements):
        raise invalid("Label", params.Label, "Already exists.")
    if len(params.AWSAccountIds) > METADATA_BYTES_MAX:  # building such a policy would block the event loop
        detail = f"The notes of a queue have at most {METADATA_BYTES_MAX:,} bytes."
        raise SqsError("InvalidParameterValueException", detail)
    actions = [f"SQS:{action}" for action in params.Actions]
    statement = {
        "Sid": params.Label,
        "Effect": "Allow",
        "Principal": {"AWS": _unwrap_single([f"arn:aws:iam::{account}:root" for account in params.AWSAccountIds])},
        "Action": _unwrap_single(actions),
        "Resource": aws_identifiers.queue_arn(request.region, name),
    }
    await _put_policy(request, params.QueueUrl, policy, [*statements, statement])


async def remove_permission(request: SqsRequest, params: shapes.RemovePermissionRequest) -> None:
    policy, statements = _read_policy(
        request, *await request.read_queue(request.resolve_queue(params.QueueUrl, "admin"))
    )
    remaining = [existing for existing in statements if existing.get("Sid") != params.Label]
    if len(remaining) == len(statements):
        raise invalid("Label", params.Label, "can't find label.")
    await _put_policy(request, params.QueueUrl, policy, remaining)


def _unwrap_single(texts: list[str]) -> str | list[str]:
    return texts[0] if len(texts) == 1 else texts


def _read_policy(request: SqsRequest, view: View, info: QueueInfo) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Return the queue's policy, and its statements."""
    text = view.metadata(info.key).get("Policy")
    policy: dict[str, Any] = {
        "Version": "2008-10-17",
        "Id": f"{aws_identifiers.queue_arn(request.region, identifiers.queue_name(info.key))}/SQSDefaultPolicy",
    }
    policy |= msgspec.json.decode(text) if text else {}
    statements = policy.get("Statement", [])
    return policy, statements if isinstance(statements, list) else [statements]


async def _put_policy(request: SqsRequest, url: str, policy: dict[str, Any], statements: list[dict[str, Any]]) -> None:
    text = msgspec.json.encode(policy | {"Statement": statements}).decode() if statements else None
    await _change_metadata(request, url, {"Policy": text})
