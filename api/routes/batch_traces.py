"""Propagates the tracing context of the request that creates a batch of jobs to the batch's follow-up messages.

Creating a batch again with the same definition returns the existing batch. The trace must not count as part of that
definition, because a retried job has another span and must still get the same batch. But the state machine compares
whole commands, including the trace. So a repeated request is proposed with the trace that the batch has stored.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from raftq.api.http.request_schemas import BatchRequest, FollowUpRequest
from raftq.api.http.responses import JSON
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import up_to_date_view
from raftq.queues import commands, message_format
from raftq.queues.features.batches.part_reads import flatten_follow_ups
from raftq.requests import TRACE_FIELDS


def requested_trace(payload: BatchRequest) -> dict[str, Any]:
    if payload.trace is None:
        return {}
    return _trace_in(msgspec.to_builtins(payload.trace))


async def stored_trace(ctx: RequestContext, key: str, untraced: Sequence[commands.FollowUp]) -> dict[str, Any]:
    """Return the tracing context stored in the follow-up messages of the batch with this key.

    `untraced` has the follow-ups of the request, without an added trace. The result is empty if the batch has no trace,
    or does not exist.
    """
    for message, stored_message in zip(
        flatten_follow_ups(untraced), (await up_to_date_view(ctx)).follow_ups(key), strict=False
    ):
        if not _trace_of(message):
            return _trace_of(stored_message)
    return {}


def with_trace(ctx: RequestContext, then: Sequence[FollowUpRequest], trace: Mapping[str, Any]) -> list[FollowUpRequest]:
    """Return the follow-up messages with the trace in their attributes, except those that have a trace of their own.

    The attributes must have been validated.
    """
    coding: Any = msgspec.json if ctx.content_type is JSON else msgspec.msgpack
    traced = []
    for message in then:
        own = {} if message.attributes is msgspec.UNSET else coding.decode(message.attributes) or {}
        attributes = message.attributes if _trace_in(own) else msgspec.Raw(coding.encode({**trace, **own}))
        later = message.then and with_trace(ctx, message.then, trace)
        traced.append(msgspec.structs.replace(message, attributes=attributes, then=later))
    return traced


def _trace_of(later: commands.FollowUp) -> dict[str, Any]:
    [message] = map(message_format.unpack_message, message_format.unpack(later.part.blob))
    return _trace_in(msgspec.json.decode(message.attributes or b"{}"))


def _trace_in(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Extract the trace fields from the attributes, in a fixed order, so that equal traces encode to equal bytes."""
    return {name: attributes[name] for name in TRACE_FIELDS if attributes.get(name) is not None}
