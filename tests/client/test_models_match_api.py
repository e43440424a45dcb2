"""The client's models have every field of the API, and no others.

Both sides declare the responses: a node sends every field, and the client has defaults for fields that older nodes
lack.
"""

import inspect
from typing import Any

import msgspec
import pytest

from raftq import Delivery, Queue
from raftq.api.http import response_schemas as shown
from raftq.client import models
from raftq.worker.handler_function import Options
from tests.client.models_match_api_helpers import PAIRS, PEEKED


def fields(kind: Any) -> set[str]:
    return {*kind.__struct_fields__} if issubclass(kind, msgspec.Struct) else {*kind.__annotations__}


@pytest.mark.sweep
@pytest.mark.parametrize(("ours", "theirs", "different"), PAIRS, ids=lambda value: getattr(value, "__name__", ""))
def test_the_client_and_the_api_have_the_same_fields(ours: Any, theirs: Any, different: set[str]) -> None:
    assert fields(ours) ^ fields(theirs) == different


def test_a_job_has_what_only_the_status_of_a_message_has() -> None:
    """Its other fields are those of `Message`."""
    assert fields(models.Job) ^ fields(shown.MessageStatus) <= fields(models.Message) | {"deadline_ms", "checkpoints"}


def test_a_message_can_be_enqueued_with_every_field() -> None:
    """`encoding` is chosen by the client."""
    given = fields(models.NewMessage) - {"encoding"}
    assert {*inspect.signature(Queue.enqueue).parameters} - {"self"} == given, "change Queue.enqueue"
    assert fields(Options) == given - {"body"}, "change Options of src/raftq/worker/handler_function.py"


def test_a_delivery_has_every_field_of_its_message() -> None:
    """The client decodes bodies, extends leases before their deadline, and keeps to rate limits."""
    message = (
        fields(models.LeasedMessage) - {"encoding", "deadline_ms", "receipt", "rate_limited", "max_leased"} - PEEKED
    )
    message = message - {"wait_for", "waiting", "has_next_steps"} | {"timed_out", "is_last_attempt"}
    assert isinstance(Delivery.receipt, property)
    assert {name for name in fields(Delivery) if name[0] != "_"} - {"queue"} == message, "change Delivery"
