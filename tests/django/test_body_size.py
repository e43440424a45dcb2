"""A call that a node would refuse for its size raises before it becomes a row of the outbox."""

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from django.db import transaction
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftq import Refused, Unavailable
from raftq.django import body_size
from raftq.testing import Recorder
from tests.django.conftest import REVERSED
from tests.django.helpers import awaiting, outbox_rows, rolled_back

LIMIT = 1 << 20
LARGE = "x" * LIMIT


@pytest.fixture
def shop_codec():
    """A codec turns the check off."""


@pytest.fixture
def upload(shop):
    @shop.worker.handler("uploads")
    def upload(body: Any): ...

    return upload


@pytest.fixture
def requests(monkeypatch):
    """Replaces the request for the limit."""
    monkeypatch.setattr(body_size, "internals", SimpleNamespace(exchange=AsyncMock()))
    body_size.internals.exchange.return_value = {"body_bytes_max": LIMIT}
    return body_size.internals.exchange


@pytest.mark.sweep
def test_a_large_next_step_raises_like_in_a_direct_call(shop):
    def enqueue(text):
        last = shop.note.using(then=[shop.note.message(text)]).message("second")
        shop.note.using(then=last).enqueue("first")

    with pytest.raises(Refused) as direct:
        enqueue("x" * 20_000)
    with transaction.atomic():
        with pytest.raises(Refused) as early:
            enqueue("x" * 20_000)
        enqueue("x" * 15_000)

    assert str(early.value) == str(direct.value)
    assert shop.run() == ["first", "second", "x" * 15_000]


@pytest.mark.sweep
def test_a_large_call_raises_the_error_of_a_direct_call_and_its_transaction_continues(shop):
    with pytest.raises(Refused) as direct:
        shop.note.enqueue(LARGE)

    with transaction.atomic():
        with pytest.raises(Refused) as stored:
            shop.note.enqueue(LARGE)
        with pytest.raises(Refused):
            awaiting(shop.note.aenqueue)(LARGE)
        with pytest.raises(Refused):
            shop.note.enqueue_many(map(shop.note.message, ["all or none", LARGE]))
        shop.note.enqueue("small")

    for field in "status", "type", "title", "detail":
        assert getattr(stored.value, field) == getattr(direct.value, field)
    assert shop.run() == ["small"]


def test_a_large_strict_call_raises_outside_a_transaction_too(shop):
    @shop.worker.handler("ledger", strict_order=True)
    def post(text: str): ...

    with pytest.raises(Refused, match="body_bytes_max"):
        post.enqueue(LARGE, group="ada")
    assert outbox_rows() == []


def is_refused(handler, body, block):
    with block():
        try:
            handler.enqueue(body)
        except Refused:
            return True
    return False


#: Each builds a body whose size is the number plus a constant.
BODIES = {
    "text": lambda size: "x" * (size - 2),
    "escapes": lambda size: '"\né' + "x" * (size - 8),
    "bytes": bytes,
    "nested": lambda size: {"a": [1.5, None, "x" * (size - 19)]},
}


@pytest.mark.sweep
@settings(max_examples=12, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(kind=st.sampled_from(list(BODIES)), excess=st.integers(0, 1))
def test_the_outbox_refuses_exactly_the_bodies_that_a_node_refuses(upload, kind, excess):
    body = BODIES[kind](LIMIT + excess)
    assert is_refused(upload, body, rolled_back) == is_refused(upload, body, nullcontext) == bool(excess)


@pytest.mark.sweep
@pytest.mark.parametrize("response", [{"body_bytes_max": 2 * LIMIT}, Unavailable("no node")], ids=str)
def test_a_large_call_is_stored_unless_a_node_names_a_lower_limit(shop, requests, response):
    requests.side_effect = [response]
    with transaction.atomic():
        shop.note.enqueue(LARGE)
        shop.note.enqueue(LARGE)
    assert (len(outbox_rows()), requests.await_count) == (2, 1)


def test_a_large_call_does_not_wait_for_a_silent_node(shop, raftq_server, monkeypatch):
    monkeypatch.setattr(body_size, "_WAIT_SECONDS", 0.01)
    with raftq_server.silent(), transaction.atomic():
        shop.note.enqueue(LARGE)
    assert len(outbox_rows()) == 1


def test_a_raised_limit_applies_once_the_cached_limit_has_expired(shop, requests, monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 100.0)
    monkeypatch.setattr(body_size, "time", clock)
    assert is_refused(shop.note, LARGE, rolled_back)

    requests.return_value = {"body_bytes_max": 2 * LIMIT}
    clock.monotonic = lambda: 111.0
    assert not is_refused(shop.note, LARGE, rolled_back)


def test_a_small_call_and_a_recorded_call_ask_no_node(shop, requests):
    with transaction.atomic():
        shop.note.enqueue("x" * 1_000_000)
        with Recorder():
            shop.note.enqueue(LARGE)
    requests.assert_not_called()


@pytest.mark.parametrize("shop_codec", [REVERSED])
def test_a_call_with_a_codec_is_stored_since_the_codec_may_compress_it(shop):
    with transaction.atomic():
        shop.note.enqueue(LARGE)
    assert len(outbox_rows()) == 1
