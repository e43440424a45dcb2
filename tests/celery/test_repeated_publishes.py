"""Only the repetition of a failed publish is a retry."""

import pytest
from kombu.exceptions import OperationalError

from raftq import AsyncClient, OutcomeUnknown, Unavailable
from raftq.celery.broker import Broker


def test_a_reused_message_is_sent_again_unless_its_publish_has_failed(site, monkeypatch):
    publish, properties = Broker.publish, {}

    def lose_response(*arguments):
        publish(*arguments)
        raise ConnectionError

    with site.app().connection_for_write() as connection:
        channel = connection.default_channel
        a, b = (channel.prepare_message(body, 0, "text/plain", "utf-8", {}, properties) for body in "ab")
        for message in a, a, b:
            channel.basic_publish(message, routing_key="jobs")
        assert site.client.stats("jobs")["ready"] == 3
        for following, count in (a, 4), (b, 6):
            with monkeypatch.context() as patch:
                patch.setattr(Broker, "publish", lose_response)
                with pytest.raises(ConnectionError):
                    channel.basic_publish(a, routing_key="jobs")
            channel.basic_publish(following, routing_key="jobs")
            assert site.client.stats("jobs")["ready"] == count


def test_a_reused_task_id_is_sent_again(site):
    app = site.app()
    for _ in range(2):
        app.send_task("add", task_id="same")
    assert site.tasks() == ["add"] * 2


@pytest.mark.sweep
@pytest.mark.parametrize("reconnects", [True, False])
def test_the_error_of_a_task_that_may_be_stored_says_so_after_all_retries(site, monkeypatch, reconnects):
    app = site.app()
    app.send_task("add")
    errors = [OutcomeUnknown("it may have happened or not")]

    def fail(*_):
        raise errors.pop() if errors else Unavailable("no node accepted the request")

    monkeypatch.setattr(Broker, "publish", fail)
    if not reconnects:
        monkeypatch.setattr(AsyncClient, "read", fail)
    with pytest.raises(OperationalError, match="may have happened"):
        app.send_task("add", retry_policy={"max_retries": 2, "interval_start": 0, "interval_step": 0})


@pytest.mark.sweep
def test_the_refusal_of_a_retry_says_that_the_task_may_be_stored(site, monkeypatch):
    app = site.app()
    app.send_task("add")
    errors = [OperationalError("the disk is full"), OutcomeUnknown("it may have happened or not")]

    def fail(*_):
        raise errors.pop()

    monkeypatch.setattr(Broker, "publish", fail)
    with pytest.raises(OperationalError, match=r"(?s)the disk is full.*may have happened"):
        app.send_task("add", retry_policy={"max_retries": 2, "interval_start": 0, "interval_step": 0})
