"""Values of the wrong kind are refused before anything is sent, with what to write instead."""

from datetime import timedelta
from decimal import Decimal

import pytest

from raftq.client.client import AsyncClient
from raftq.client.connection.request_retries import Patience
from raftq.client.models import EnqueuedMessage, NewMessage
from raftq.client.producing.producer import Batching
from raftq.client.settings import Backoff, QueueSettings, Schedule
from raftq.client.validation import check_seconds
from raftq.worker.worker import Worker


@pytest.fixture
def client():
    """A client without a node, since no request is sent."""
    return AsyncClient("http://127.0.0.1:1", patience=Patience(timeout_seconds=0.1))


@pytest.mark.parametrize(
    ("value", "instead"),
    [
        (timedelta(minutes=5), ": write wait=300, not datetime.timedelta"),
        ("5m", ": write wait=300, not '5m'"),
        ("30", ": write wait=30, not '30'"),
        ("soon", ", not 'soon'"),
        (True, ", not True"),
        (Decimal(3), ", not Decimal"),
        (-1, ", 0 or more, not -1"),
        (float("nan"), ", 0 or more, not nan"),
    ],
)
def test_a_duration_is_a_number_of_seconds(value, instead):
    with pytest.raises((TypeError, ValueError)) as caught:
        check_seconds(wait=value)
    assert str(caught.value).startswith(f"wait must be a number of seconds{instead}")


def test_seconds_may_be_integers_floats_or_none():
    check_seconds(a=None, b=0, c=1.5)


def test_seconds_may_be_infinite_or_of_another_number_type():
    class Float(float):
        """A number of another library, such as numpy."""

    Patience(timeout_seconds=float("inf"))
    Worker(grace_seconds=float("inf"))
    Worker(grace_seconds=Float(3))


@pytest.mark.parametrize(
    "make",
    [
        lambda wrong: NewMessage(body=1, delay_seconds=wrong),
        lambda wrong: NewMessage(body=1, expires_seconds=wrong),
        lambda wrong: QueueSettings(lease_seconds=wrong),
        lambda wrong: QueueSettings(backoff=Backoff(initial_seconds=wrong)),
        lambda wrong: Schedule(queue="jobs", message=NewMessage(body=1), interval_seconds=wrong),
        lambda wrong: Patience(timeout_seconds=wrong),
        lambda wrong: Batching(linger_seconds=wrong),
    ],
)
def test_settings_check_durations(make):
    with pytest.raises(TypeError, match=r"_seconds must be a number of seconds: write .*_seconds=60"):
        make(timedelta(minutes=1))


async def test_operations_check_durations_before_a_request(client):
    jobs, wrong = client.queue("jobs"), timedelta(minutes=1)
    for use in (
        jobs.enqueue(1, delay_seconds=wrong),
        jobs.enqueue_many([], request_seconds=wrong),
        jobs.change(lease_seconds=wrong),
        client.lease("jobs", wait_seconds=wrong),
        client.lease("jobs", lease_seconds=wrong),
        client.nack("jobs", ["1.1.1"], delay_seconds=wrong),
        client.extend("jobs", ["1.1.1"], lease_seconds=wrong),
        client.define_queue("jobs", {"lease_seconds": wrong}),
        client.create_token("app", [], expires_seconds=wrong),
    ):
        with pytest.raises(TypeError, match=r"_seconds must be a number of seconds: write .*_seconds=60"):
            await use
    with pytest.raises(TypeError, match="lease_seconds=60"):
        jobs.consume(lease_seconds=wrong)


async def test_a_single_item_instead_of_a_list_is_refused(client):
    for use, instead in (
        (
            client.enqueue("jobs", {"to": "ada"}),
            r"messages must be a list: write \[NewMessage\(body=...\)\], not \"{'to'",
        ),
        (client.enqueue("jobs", NewMessage(body=1)), r"write \[NewMessage"),
        (client.publish("news", "hello"), r"write \[NewMessage"),
        (client.ack("jobs", "1.1.1"), r"receipts must be a list: write \[message.receipt\]"),
    ):
        with pytest.raises(TypeError, match=instead):
            await use


async def test_a_message_instead_of_its_id_is_refused(client):
    message = EnqueuedMessage(id="1-0-1", duplicate=False)
    for use in (client.job("jobs", message), client.jobs("jobs", [message]), client.cancel_message("jobs", message)):
        with pytest.raises(TypeError, match=r"write message\.id, not EnqueuedMessage"):
            await use


def test_the_name_of_a_queue_must_be_a_string(client):
    with pytest.raises(TypeError, match="must be a string, not None"):
        client.queue(None)


def test_arguments_of_a_wrong_type_are_refused(client):
    with pytest.raises(TypeError, match=r"write Patience\(timeout_seconds=30\), not 5"):
        AsyncClient(patience=5)
    with pytest.raises(TypeError, match="a token must be a string, not bytes"):
        AsyncClient(token=b"rq_secret")
    with pytest.raises(TypeError, match="prefetch is a number of messages, not '5'"):
        client.queue("jobs").consume(prefetch="5")
