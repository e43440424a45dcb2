"""In a transaction, the enqueue of any task or handler follows the transaction, or raises before anything is sent."""

import asyncio
from contextlib import ExitStack, nullcontext
from functools import partial
from itertools import count
from types import SimpleNamespace

import pytest
from django.conf import settings
from django.db import IntegrityError, connection, transaction
from django.db.transaction import TransactionManagementError
from django.test import TestCase, override_settings
from hypothesis import HealthCheck, given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st

from raftq import AsyncClient, Worker, outbox
from raftq.cli.main import run
from raftq.testing import Recorder
from raftq.worker.enqueuing.django_commits import after_commit
from raftq.worker.enqueuing.worker_client import WorkerClient
from tests.django.conftest import REVERSED
from tests.django.helpers import awaiting, in_a_test_case, rolled_back


@pytest.fixture
def app(shop):
    """Adds handlers to the project's worker, and a second worker with a task."""
    second = Worker(task_queue="second")

    @shop.worker.handler("books")
    def book(text: str):
        shop.seen.append(text)

    @shop.worker.handler("letters")
    async def mail(text: str):
        shop.seen.append(text)

    @second.task
    def render(text: str):
        shop.seen.append(text)

    def run():
        shop.run()
        asyncio.run(second.run(until_empty=True))
        return sorted(shop.seen)

    return SimpleNamespace(**vars(shop) | {"book": book, "mail": mail, "render": render, "second": second, "run": run})


@pytest.fixture(params=["no setting", "no app"])
def no_outbox(request, app, monkeypatch):
    if request.param == "no app":
        monkeypatch.setattr(WorkerClient, "project", None)
    with override_settings(RAFTQ_WORKER=None):
        yield


WAYS = {
    "task": lambda app, text: app.note.enqueue(text),
    "awaited task": lambda app, text: awaiting(app.note.aenqueue)(text),
    "task of a second worker": lambda app, text: app.render.enqueue(text),
    "many tasks": lambda app, text: app.render.enqueue_many([app.render.message(text)])[0],
    "handler": lambda app, text: app.book.enqueue(text),
    "many messages": lambda app, text: app.book.enqueue_many([text])[0],
    "awaited handler": lambda app, text: awaiting(app.book.aenqueue)(text),
    "many awaited messages": lambda app, text: awaiting(app.mail.enqueue_many)([text])[0],
    "async handler": lambda app, text: app.mail.enqueue(text),
    "many for an async handler": lambda app, text: app.mail.enqueue_many([text])[0],
    "asyncio.run": lambda app, text: asyncio.run(app.book.aenqueue(text)),
}


@pytest.mark.sweep
def test_a_call_is_sent_if_and_only_if_its_transaction_commits_and_has_no_id(app, client):
    with transaction.atomic():
        for name, enqueue in WAYS.items():
            with rolled_back():
                enqueue(app, f"rolled back: {name}")

            unsent = enqueue(app, name)
            with pytest.raises(RuntimeError, match=r"no id.*outbox=False"):
                print(unsent.id)
        assert not client.queues()
    assert app.run() == sorted(WAYS)


def test_the_unsent_result_of_an_async_handler_can_still_be_awaited(app):
    async def gather(*results):
        return await asyncio.gather(*results)

    with transaction.atomic():
        one, many = asyncio.run(gather(app.mail.enqueue("one"), app.mail.enqueue_many(["many"])))
    for message in one, *many:
        with pytest.raises(RuntimeError, match="no id"):
            dict(message)


#: A step is a way to enqueue, or a block: whether it commits, and its steps.
STEPS = st.recursive(st.sampled_from(list(WAYS)), lambda steps: st.tuples(st.booleans(), st.lists(steps, max_size=3)))


@pytest.mark.sweep
@hypothesis_settings(max_examples=25, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(steps=st.lists(STEPS, max_size=4), has_outbox=st.booleans())
def test_exactly_the_calls_that_returned_and_were_not_rolled_back_run(app, steps, has_outbox):
    numbers = count()

    def perform(steps, *, is_in_block):
        kept = []
        for step in steps:
            if isinstance(step, tuple):
                commits, inner_steps = step
                with transaction.atomic() if commits else rolled_back():
                    inner = perform(inner_steps, is_in_block=True)
                kept += inner if commits else []
            elif is_in_block and not has_outbox:
                with pytest.raises(TransactionManagementError):
                    WAYS[step](app, "refused")
            else:
                kept.append(str(next(numbers)))
                WAYS[step](app, kept[-1])
        return kept

    app.seen.clear()
    with override_settings(RAFTQ_WORKER=settings.RAFTQ_WORKER if has_outbox else None), Recorder() as recorder:
        kept = perform(steps, is_in_block=False)
        recorder.work(app.worker)
        recorder.work(app.second)
    assert sorted(app.seen) == sorted(kept)


@pytest.mark.sweep
@pytest.mark.usefixtures("no_outbox")
def test_without_an_outbox_each_call_raises_names_the_cures_and_is_logged(app, client, caplog):
    with transaction.atomic():
        for enqueue in WAYS.values():
            with pytest.raises(TransactionManagementError, match=r"RAFTQ_WORKER.*on_commit.*outbox=False"):
                enqueue(app, "refused")
    assert not client.queues()
    assert caplog.text.count("nothing was sent to") == len(WAYS)


@pytest.mark.sweep
@pytest.mark.usefixtures("no_outbox")
def test_outside_a_transaction_and_in_on_commit_each_call_has_an_id(app, caplog):
    def enqueue_all():
        ids.extend(enqueue(app, name).id for name, enqueue in WAYS.items())

    ids = []
    enqueue_all()
    with transaction.atomic():
        transaction.on_commit(enqueue_all)
    assert (len(ids), caplog.messages) == (2 * len(WAYS), [])


@pytest.mark.sweep
@pytest.mark.usefixtures("no_outbox")
def test_a_callback_ignores_the_block_of_another_database_but_not_its_own(app):
    def callback():
        with transaction.atomic(), pytest.raises(TransactionManagementError, match="using='default'"):
            app.book.enqueue("refused")

        # The commit of the callback's own block does not end the callback.
        for name, enqueue in WAYS.items():
            enqueue(app, name)

    with transaction.atomic("orders"):
        with transaction.atomic():
            transaction.on_commit(callback)
        with pytest.raises(TransactionManagementError, match="using='orders'"):
            app.book.enqueue("refused")
    assert app.run() == sorted(WAYS)


@pytest.mark.sweep
def test_with_an_outbox_a_callback_of_a_commit_survives_the_rollback_of_another_database(app):
    def callback():
        assert app.book.enqueue("handler").id
        assert app.render.enqueue("task").id

        with rolled_back():
            app.book.enqueue("rolled back")
        with transaction.atomic():
            app.book.enqueue("rolled back with the outer block")

    with rolled_back(), transaction.atomic("orders"):
        transaction.on_commit(callback, using="orders")
    assert app.run() == ["handler", "task"]


@pytest.mark.sweep
@pytest.mark.parametrize("setting", [None, "tests.django.tasks.worker"])
def test_with_the_app_a_block_that_a_callback_opens_in_another_database_refuses_the_call(app, setting):
    callback = transaction.atomic("orders")(partial(app.book.enqueue, "refused"))

    refused = pytest.raises(TransactionManagementError, match="using='orders'")
    with override_settings(RAFTQ_WORKER=setting), refused, transaction.atomic():
        transaction.on_commit(callback)


@pytest.mark.sweep
@pytest.mark.usefixtures("no_outbox")
@pytest.mark.parametrize("fixture", [nullcontext, transaction.atomic])
def test_the_transaction_of_a_test_case_raises_nothing_but_a_block_within_it_does(app, fixture):
    with fixture(), in_a_test_case():
        assert app.note.enqueue("sent").id
        with transaction.atomic(), pytest.raises(TransactionManagementError):
            app.note.enqueue("refused")


@pytest.mark.sweep
@pytest.mark.usefixtures("no_outbox")
@hypothesis_settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=20)
@given(blocks=st.lists(st.sampled_from([in_a_test_case, transaction.atomic]), min_size=1, max_size=4))
def test_under_a_recorder_only_the_innermost_block_decides_whether_a_call_is_refused(app, blocks):
    is_refused = blocks[-1] is transaction.atomic
    with Recorder() as recorder, ExitStack() as stack:
        for block in blocks:
            stack.enter_context(block())
        with pytest.raises(TransactionManagementError) if is_refused else nullcontext():
            app.note.enqueue("at once")
        if not is_refused:
            with TestCase.captureOnCommitCallbacks(execute=True), transaction.atomic():
                transaction.on_commit(lambda: app.note.enqueue("after the commit"))
    assert len(recorder.calls(app.note)) == (0 if is_refused else 2)


@pytest.mark.parametrize("fixture", [nullcontext, transaction.atomic])
def test_a_test_case_captures_only_the_callbacks_of_its_own_block(fixture):
    called = []
    with fixture(), in_a_test_case():
        transaction.on_commit(lambda: called.append("earlier"))
        with TestCase.captureOnCommitCallbacks(execute=True):
            after_commit(connection, lambda: called.append("captured"))
    assert called == ["captured"]


@pytest.mark.sweep
@pytest.mark.parametrize("fixture", [nullcontext, transaction.atomic])
def test_in_a_test_case_a_handler_sends_at_once_and_a_task_of_the_project_does_not(app, fixture):
    with fixture(), in_a_test_case():
        assert app.book.enqueue("sent").id
        app.note.enqueue("rolled back")
    assert app.run() == ["sent"]


@pytest.mark.sweep
@pytest.mark.parametrize("way", WAYS)
def test_a_read_only_transaction_refuses_each_call_and_logs_that(app, client, caplog, way):
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("PRAGMA query_only = ON")
        try:
            with pytest.raises(TransactionManagementError, match=r"is read-only.*on_commit"):
                WAYS[way](app, "refused")
        finally:
            cursor.execute("PRAGMA query_only = OFF")
    assert "nothing was sent" in caplog.text
    assert client.queues() == []


def test_another_error_of_the_database_is_no_refusal(app):
    with rolled_back(), connection.cursor() as cursor:
        cursor.execute("CREATE TRIGGER t BEFORE INSERT ON raftq_outbox_messages BEGIN SELECT RAISE(ABORT, 'full'); END")
        with pytest.raises(IntegrityError, match="full"):
            app.note.enqueue("fails")


@pytest.mark.sweep
def test_a_script_without_autocommit_loses_no_message_after_its_last_commit(app, caplog):
    transaction.set_autocommit(False)
    app.book.enqueue("handler")
    app.render.enqueue("task")
    connection.close()

    assert caplog.text.count("was sent at once") == 1
    assert app.run() == ["handler", "task"]


@pytest.mark.sweep
@pytest.mark.parametrize("difference", ["cluster", "namespace", "token", "codec"])
def test_a_worker_whose_calls_the_relay_would_send_otherwise_is_refused(app, difference):
    other_codec = SimpleNamespace(**vars(REVERSED), key=2)
    arguments = {
        "cluster": {"urls": "http://127.0.0.1:1"},
        "namespace": {"namespace": "office"},
        "token": {"token": f"rq_{'0' * 12}_{'a' * 43}"},
        "codec": {"codec": other_codec},
    }
    index = Worker(AsyncClient(**arguments[difference])).handler("index")(lambda: None)

    with transaction.atomic(), pytest.raises(TransactionManagementError, match="another cluster, namespace, token or"):
        index.enqueue()


def test_in_a_named_namespace_the_outbox_takes_only_the_calls_of_its_own_token(app, monkeypatch):
    own, other = (f"rq_{'0' * 12}_{letter * 43}" for letter in "ab")
    monkeypatch.setenv("RAFTQ_NAMESPACE", "office")
    monkeypatch.setenv("RAFTQ_TOKEN", own)

    with transaction.atomic():
        for client in None, AsyncClient(), AsyncClient(token=own):
            Worker(client).handler("index")(lambda: None).enqueue()
        with pytest.raises(TransactionManagementError, match="token"):
            Worker(AsyncClient(token=other)).handler("bills")(lambda: None).enqueue()
    assert connection.cursor().execute("SELECT queue FROM raftq_outbox_messages").fetchall() == [("index",)] * 3


@pytest.mark.sweep
def test_a_group_is_refused_in_a_transaction_since_a_later_call_could_overtake_it(app):
    calls = [
        partial(app.book.enqueue, "refused", group="ada"),
        partial(app.book.enqueue_many, ["refused", app.book.message("refused", group="ada")]),
        partial(app.render.using(group="ada").enqueue, "refused"),
    ]
    with transaction.atomic():
        for call in calls:
            with pytest.raises(TransactionManagementError, match=r"group.*outbox\.enqueue.*on_commit.*outbox=False"):
                call()
    assert app.run() == []


@pytest.mark.sweep
@pytest.mark.parametrize("way", ["on_commit", "outbox.enqueue"])
def test_each_advised_way_keeps_the_order_of_a_group(app, way):
    def enqueue(text):
        if way == "on_commit":
            transaction.on_commit(partial(app.book.enqueue, text, group="ada"))
        else:
            outbox.enqueue(connection, app.book, text, group="ada")

    with transaction.atomic():
        enqueue("created")
    enqueue("deleted")

    app.worker.concurrency = 1
    app.run()
    assert app.seen == ["created", "deleted"]


def test_a_task_of_the_projects_worker_keeps_its_group_in_a_transaction(app):
    with Recorder() as recorder, transaction.atomic():
        app.note.using(group="ada").enqueue("stored")
    assert [each.group for each in recorder.enqueued(app.note)] == ["ada"]


@pytest.mark.sweep
def test_a_handler_has_the_limits_of_the_outbox_and_its_usual_checks(app):
    with transaction.atomic():
        for option in "replace_key", "batch":
            with pytest.raises(TransactionManagementError, match=option):
                app.book.enqueue("refused", **{option: "seven"})
        with pytest.raises(ValueError, match="for the queue letters"):
            app.book.enqueue_many(["refused", app.mail.message("refused")])
    assert app.run() == []


@pytest.mark.sweep
@pytest.mark.parametrize("setting", [None, "tests.django.tasks.worker"])
def test_outbox_false_sends_at_once_for_a_worker_a_handler_or_a_bulk_handler(app, setting):
    direct = Worker(outbox=False)
    app.second.outbox = False

    @app.worker.handler("audit", outbox=False)
    def audit(text: str): ...

    @app.worker.bulk_handler("clicks", size=2, outbox=False)
    def clicks(texts: list[str]): ...

    @direct.handler("direct")
    def notify(text: str): ...

    with override_settings(RAFTQ_WORKER=setting), transaction.atomic():
        for target in audit, clicks, notify, app.render:
            assert target.enqueue("sent").id
            assert awaiting(target.aenqueue)("sent").id
        assert audit.enqueue_many(["sent"])[0].id
        assert awaiting(audit.aenqueue_many)(["sent"])[0].id


@pytest.mark.parametrize("value", [True, "sqlite:///shop.db"])
def test_the_option_takes_only_false(value):
    for declare in Worker, partial(Worker().handler, "jobs"), partial(Worker().bulk_handler, "jobs", size=2):
        with pytest.raises(ValueError, match="only False"):
            declare(outbox=value)


@pytest.mark.sweep
@pytest.mark.usefixtures("no_outbox")
def test_a_client_and_the_explicit_outbox_need_no_setting(app, client):
    with transaction.atomic():
        assert client.queue("plain").enqueue("sent").id
        outbox.enqueue(connection, app.book, "stored")
    assert connection.cursor().execute("SELECT queue FROM raftq_outbox_messages").fetchall() == [("books",)]


def test_an_eager_recorder_runs_a_handlers_message_in_a_transaction_with_its_options(app):
    with Recorder(run=app.worker) as recorder, transaction.atomic():
        app.book.enqueue("one", attributes={"user": "ada"}, priority=5)
        awaiting(app.book.aenqueue_many)(["many"])
        assert app.seen == ["one", "many"]

    first = recorder.enqueued(app.book)[0]
    assert (first.attributes["user"], first.priority) == ("ada", 5)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("setting", "of_worker", "of_handler", "warnings"),
    [(None, None, None, 1), ("mysite.worker", None, None, 0), (None, False, None, 0), (None, None, False, 0)],
)
@pytest.mark.usefixtures("shop")
def test_a_declaration_warns_of_atomic_requests_without_an_outbox(
    monkeypatch, caplog, setting, of_worker, of_handler, warnings
):
    monkeypatch.setitem(settings.DATABASES["orders"], "ATOMIC_REQUESTS", True)
    with override_settings(RAFTQ_WORKER=setting):
        for queue in "ab":
            Worker(outbox=of_worker).handler(queue, outbox=of_handler)(lambda: None)
    assert caplog.text.count("ATOMIC_REQUESTS") == warnings


@pytest.mark.sweep
def test_a_task_warns_of_atomic_requests_too(shop, monkeypatch, caplog):
    def ship(): ...

    monkeypatch.setitem(settings.DATABASES["default"], "ATOMIC_REQUESTS", True)
    with override_settings(RAFTQ_WORKER=None):
        shop.worker.task(ship)
    assert "ATOMIC_REQUESTS" in caplog.text


@pytest.mark.sweep
@pytest.mark.usefixtures("no_outbox")
def test_the_check_warns_of_atomic_requests_that_were_configured_after_the_declarations(app, monkeypatch, caplog):
    monkeypatch.setitem(settings.DATABASES["default"], "ATOMIC_REQUESTS", True)
    assert run(["check", "tests.django.tasks:worker"]) == 0
    assert "ATOMIC_REQUESTS" in caplog.text
