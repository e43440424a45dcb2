"""Django's relay and the relay without Django treat the table of tasks alike."""

from contextlib import closing
from datetime import timedelta

import pytest
from django.db import connection, transaction
from django.utils import timezone

from raftq.django.models import OutboxTask
from raftq.django.relay import worker_outboxes
from raftq.outbox import metrics, table_discovery, task_rows
from raftq.outbox.relay_thread import Relay
from tests.django.tasks import note

HOUR, KEPT = timedelta(hours=1), timedelta(days=2)
ROWS = OutboxTask.objects.order_by("number")


@pytest.fixture(params=["django", "standalone"])
def relay(request, client):
    if request.param == "django":
        backends = [note.get_backend()]
        yield Relay(*worker_outboxes(backends, backends), client)
    else:
        with closing(table_discovery.open_outbox(f"sqlite:///{connection.settings_dict['NAME']}")) as tables:
            yield Relay(tables, client)


def store(argument=1, task=note, **columns):
    with transaction.atomic():
        result = task.enqueue(argument)
    if columns:
        ROWS.filter(result_id=result.id).update(**columns)
    return result


def messages(client):
    return client.queue("default").peek(state="any").messages


@pytest.mark.sweep
def test_a_task_is_enqueued_once_if_its_outcome_was_not_recorded(relay, client):
    store()
    relay.send_waiting()
    ROWS.update(message_id="", expires_at=None)
    relay.send_waiting()
    assert [message.id for message in messages(client)] == [ROWS.get().message_id]


@pytest.mark.sweep
def test_a_task_keeps_its_priority_and_its_trace(relay, client):
    trace = f"00-{'1' * 32}-{'2' * 16}-01"
    expected = {-100: 0, -80: 0, -79: 1, 0: 4, 1: 5, 80: 8, 81: 9, 100: 9}
    for priority in expected:
        store(priority, note.using(priority=priority), trace={"traceparent": trace})
    relay.send_waiting()
    assert {message.body["args"][0]: message.priority for message in messages(client)} == expected
    assert {message.attributes["traceparent"] for message in messages(client)} == {trace}


@pytest.mark.sweep
def test_a_task_of_an_old_release_is_not_sent_before_its_time(relay, client):
    due = timezone.now() + HOUR
    store("new")
    old = ROWS.get(result_id=store("old", note.using(run_after=due)).id)
    del old.job["relay"]
    old.save()
    before = timezone.now()
    relay.send_waiting()
    assert [(each.body["args"], each.state) for each in messages(client)] == [(["new"], "ready"), (["old"], "delayed")]
    first, second = ROWS.values_list("expires_at", flat=True)
    assert before <= first - KEPT <= timezone.now()
    assert second == due + KEPT


@pytest.mark.sweep
def test_the_metrics_tell_pending_held_and_refused_tasks_apart(relay):
    def surveyed():
        relay.survey()
        lines = [line for line in metrics.as_text([relay]).splitlines() if not line.startswith("#")]
        words = "oldest", "held", "refused"
        return [sum(float(line.split()[-1]) for line in lines if word in line.partition("{")[0]) for word in words]

    store(enqueued_at=timezone.now() - 9 * HOUR)
    relay.send_waiting()
    assert surveyed() == [0, 0, 0]
    for _ in range(2):
        store(expires_at=task_rows.HELD_EXPIRY)
    store(expires_at=task_rows.REFUSED_EXPIRY, refusal="too large")
    store(enqueued_at=timezone.now() - 2 * HOUR)
    store()
    assert surveyed() == [pytest.approx(7200, abs=1800), 2, 1]


@pytest.mark.sweep
def test_only_a_task_that_is_held_for_an_hour_causes_a_warning(relay, caplog):
    long_ago = timezone.now() - 2 * HOUR
    store(enqueued_at=long_ago, expires_at=task_rows.REFUSED_EXPIRY, refusal="too large")
    store(expires_at=task_rows.HELD_EXPIRY)
    relay.send_waiting()
    for expected in 0, 1:
        for _ in range(3):
            relay.survey()
        assert caplog.text.count(f"tasks are held in {task_rows.TASK_TABLE}") == expected
        ROWS.update(enqueued_at=long_ago)


@pytest.mark.sweep
def test_a_refused_task_is_named_in_the_log_and_its_result_has_the_reason(relay, caplog):
    result = store("x" * 2**21)
    relay.send_waiting()
    result.refresh()
    [error], row = result.errors, ROWS.get()
    assert (error.exception_class_path, error.traceback) == ("raftq.Refused", row.refusal)
    assert (result.status, result.enqueued_at, row.expires_at) == ("FAILED", row.enqueued_at, task_rows.REFUSED_EXPIRY)
    assert result.id in caplog.text
    assert note.module_path in caplog.text


@pytest.mark.parametrize("relay", ["django"], indirect=True)
def test_only_the_expired_rows_of_sent_tasks_are_deleted(relay):
    now = timezone.now()
    store(message_id="1-0-1", expires_at=now - HOUR)
    kept = [store(message_id="1-0-2", expires_at=now + HOUR), store(refusal="old", expires_at=now - HOUR), store()]
    relay.send_waiting()
    assert [str(row.result_id) for row in ROWS.all()] == [result.id for result in kept]


@pytest.mark.sweep
def test_arguments_survive_a_column_that_rewrites_json(relay, client):
    store({"b": "\0", "a": 1.0})
    assert "args" not in ROWS.get().job
    relay.send_waiting()
    assert repr(messages(client)[0].body["args"]) == repr([{"b": "\0", "a": 1.0}])
