"""If what follows a task cannot be sent, the task is requeued, or the workflow fails visibly.

These tests run Celery's own request, tracer and pool `solo` in this process.
"""

import asyncio
import pickle
from unittest.mock import Mock

import pytest
from celery import _state, chord, group
from celery.app import trace
from celery.backends.filesystem import FilesystemBackend
from celery.concurrency import thread
from celery.concurrency.solo import TaskPool
from celery.exceptions import ChordError, Reject
from celery.worker import state
from celery.worker.request import Request
from kombu.exceptions import OperationalError

from raftq import Busy, OutcomeUnknown
from raftq.celery import broker, receiver
from raftq.celery.routing import NoRoute
from tests.celery.helpers import receive

pytestmark = pytest.mark.sweep

NO_ROUTE = {"exchange": "shop", "routing_key": "unbound"}
#: The options of a signature that cannot be sent. Headers are not compressed.
FAULTS = {"full queue": {"queue": "full"}, "no route": NO_ROUTE, "too large": {"headers": {"padding": "x" * 2**20}}}


class Shop:
    def __init__(self, site, **settings):
        self.site, self.runs, self.errors, self.events = site, [], [], []
        self.app = app = site.app(**{"task_acks_late": True, "result_backend": "cache+memory://"} | settings)

        @app.task(name="job", shared=False, bind=True)
        def job(task, *_, retry=None, fails=False, replace=None):
            self.runs.append(task.request.id)
            if retry:
                raise task.retry(countdown=0, **FAULTS[retry])
            if replace:
                task.replace(job.s().set(**FAULTS[replace]))
            if fails:
                raise ZeroDivisionError

        @app.task(name="on_error", shared=False)
        def on_error(_request, error, _traceback):
            self.errors.append(type(error))

        self.job, self.on_error = job, on_error.s()
        site.client.define_queue("celery", {"dead_letter_queue": "dead"})

    def run_next_task(self, fault=None, pool=TaskPool):
        """fault: the options to add to each signature that follows the task."""
        with self.app.connection() as connection:
            [message] = receive(connection, [self.app.amqp.default_queue], 1, prefetch_count=1)
            args, kwargs, workflow = message.payload
            for name, value in workflow.items() if fault else ():
                for signature in filter(None, value if isinstance(value, list) else [value]):
                    if signature["task"] == "job" and name in ("callbacks", "errbacks", "chain", "chord"):
                        signature["options"] |= FAULTS[fault]
            task = self.app.tasks[message.headers["task"]]
            task.__trace__ = trace.build_tracer(task.name, task, app=self.app)
            request = Request(
                message,
                on_ack=lambda *_: message.ack(),
                on_reject=lambda _log, _errors, requeue: message.reject(requeue),
                app=self.app,
                eventer=self,
                task=task,
                body=(args, kwargs, workflow),
                headers=message.headers,
                decoded=True,
            )
            request._content_type = None  # the body is decoded
            if submitted := request.execute_using_pool(running := pool(1, app=self.app)):
                submitted.wait()  # stopping a pool of threads can cancel a task that has not started
            running.stop()

    enabled = True

    def send(self, kind, **_):
        self.events.append(kind)


@pytest.fixture
def make_shop(site, monkeypatch):
    """The queue `full` refuses at once. The real client would wait for room until its timeout."""

    async def enqueue(client, queue, *arguments, real=broker.AsyncClient.enqueue, **options):
        if queue == "full":
            raise Busy(429, {"detail": "the queue is full"})
        return await real(client, queue, *arguments, **options)

    monkeypatch.setattr(broker.AsyncClient, "enqueue", enqueue)
    monkeypatch.setattr(receiver, "BACKOFF_SECONDS", (900, 900))
    monkeypatch.setattr("celery.app.backends.load_extension_class_names", lambda _: ())  # it reads every package

    def make(**settings):
        shop = Shop(site, **{"task_publish_retry": False} | settings)
        monkeypatch.setattr(_state._tls, "current_app", shop.app)
        monkeypatch.setattr(_state, "default_app", shop.app)  # for the pool of threads
        return shop

    yield make
    state.reset_state()  # a suspect in a later test would wait for a task that still counts as running


@pytest.mark.parametrize("acks", ["late", "early"])
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("successor", ["retry", "replace", "step", "callback", "two callbacks"])
def test_a_task_with_an_unsent_successor_is_requeued_or_fails(site, make_shop, successor, fault, acks):
    shop = make_shop(task_acks_late=acks == "late")
    job, on_error = shop.job, shop.on_error
    if successor == "step":
        last = (job.s() | job.s()).apply_async(link_error=on_error)
        results = [last.parent, last]
    elif successor in ("retry", "replace"):
        results = [job.s(**{successor: fault}).apply_async(link_error=on_error)]
    else:
        results = [job.s().apply_async(link=[job.s() for _ in successor.split()], link_error=on_error)]
    shop.run_next_task(fault)
    states = {result.state for result in results}
    if acks == "late" and fault != "too large":
        assert (states, shop.errors, site.tasks(state="delayed")) == ({"PENDING"}, [], ["job"])
    else:
        error = NoRoute if fault == "no route" else OperationalError
        assert (states, shop.errors, site.tasks()) == ({"FAILURE"}, [error], [])
        assert shop.events.count("task-failed") == 1
        assert site.tasks("dead") == ["job"]


def test_a_redrive_continues_the_chain_of_an_early_acked_task_whose_next_step_was_refused(site, make_shop):
    shop = make_shop(task_acks_late=False)
    last = (shop.job.s() | shop.job.s()).delay()
    shop.run_next_task("full queue")
    [letter] = site.client.peek("dead").messages
    assert "it has run, but" in letter.dead_letter.reason

    site.client.redrive("dead")
    shop.run_next_task()
    shop.run_next_task()
    assert (shop.runs, site.tasks()) == ([last.parent.id, last.parent.id, last.id], [])
    assert last.state == "SUCCESS"


@pytest.mark.parametrize("successor", ["retry", "step"])
@pytest.mark.parametrize(("max_failures", "runs"), [(20, 3), (2, 2), (1, 1)])
def test_a_finished_task_fails_after_its_last_attempt(site, make_shop, monkeypatch, successor, max_failures, runs):
    shop = make_shop()
    monkeypatch.setattr(receiver, "BACKOFF_SECONDS", (0, 0))
    site.client.change_queue("celery", {"max_failures": max_failures})
    result = (shop.job.s(retry="no route") if successor == "retry" else shop.job.s() | shop.job.s()).delay()
    for _ in range(runs):
        assert result.state == "PENDING"
        shop.run_next_task("no route")
    assert (result.state, site.tasks(), site.tasks("dead")) == ("FAILURE", [], ["job"])


def test_a_task_fails_visibly_if_max_failures_is_lowered_while_it_runs(site, make_shop):
    shop = make_shop()

    @shop.app.task(name="lower", shared=False)
    def lower():
        site.client.change_queue("celery", {"max_failures": 1})

    result = (lower.s() | shop.job.s()).delay()
    shop.run_next_task("no route")
    assert site.tasks("dead") == []
    shop.run_next_task("no route")
    assert (result.state, site.tasks("dead")) == ("FAILURE", ["lower"])


def test_the_delay_of_a_requeued_task_grows_with_its_failures(site, make_shop, monkeypatch):
    shop = make_shop()
    monkeypatch.setattr(receiver, "BACKOFF_SECONDS", (0, 900))
    shop.job.delay(retry="no route")
    shop.run_next_task()
    assert site.tasks(state="ready") == ["job"]
    shop.run_next_task()
    [message] = site.client.peek("celery", state="delayed").messages
    assert "no queue is bound" in message.nack_reason


@pytest.mark.parametrize("acks", ["late", "early"])
@pytest.mark.parametrize("fault", FAULTS)
def test_an_unsent_error_callback_fails_and_leaves_the_error_of_its_task(site, make_shop, caplog, fault, acks):
    shop = make_shop(task_acks_late=acks == "late")
    callback = (errback := shop.job.s()).freeze()
    result = shop.job.s(fails=True).apply_async(link_error=[shop.on_error, errback])
    shop.run_next_task(fault)
    assert (type(result.result), shop.errors) == (ZeroDivisionError, [ZeroDivisionError])
    assert (callback.state, site.tasks()) == ("FAILURE", [])
    assert "Cannot send the error callbacks" in caplog.text


@pytest.mark.parametrize("acks", ["late", "early"])
@pytest.mark.parametrize("fault", FAULTS)
def test_an_unsent_body_fails_its_chord(site, make_shop, fault, acks):
    shop = make_shop(task_acks_late=acks == "late")
    result = chord([shop.job.s()])(shop.job.s().on_error(shop.on_error))
    shop.run_next_task(fault)
    assert (result.state, shop.errors, site.tasks()) == ("FAILURE", [ChordError], [])


def test_a_chord_fails_if_the_task_that_polls_for_it_cannot_retry(site, make_shop, monkeypatch):
    shop = make_shop(task_acks_late=False)
    result = (body := shop.job.s()).freeze()
    unlock = shop.app.tasks["celery.chord_unlock"]
    unlock.delay("group", body, result=[shop.app.AsyncResult("unfinished").as_tuple()])

    async def refuse(*_, **__):
        raise Busy(429, {"detail": "the queue is full"})

    monkeypatch.setattr(broker.AsyncClient, "enqueue", refuse)
    shop.run_next_task()
    assert result.state == "FAILURE"


def test_a_rejection_fits_into_one_write_so_that_a_shutdown_cannot_split_it(make_shop, monkeypatch):
    shop, outcomes = make_shop(), []
    monkeypatch.setattr(Request, "on_success", lambda _, outcome: outcomes.append(outcome))
    (shop.job.s() | shop.job.s()).delay()
    shop.run_next_task("no route")
    assert len(pickle.dumps(outcomes)) < 4096


@pytest.mark.parametrize("unsent", ["retry", "group"])
@pytest.mark.parametrize("has_body", [False, True])
def test_a_group_after_a_failed_step_fails_too(make_shop, unsent, has_body):
    shop = make_shop(task_acks_late=False)
    job = shop.job
    members = group(job.s().set(**NO_ROUTE), job.s().set(**NO_ROUTE) | job.s())
    workflow = job.s(retry="no route" if unsent == "retry" else None) | members
    result = (workflow | job.s() if has_body else workflow).delay()
    shop.run_next_task()
    results = [result, *result.parent.results] if has_body else result.results
    assert {each.state for each in results} == {"FAILURE"}
    assert all("no queue is bound" in str(each.result) for each in results)


def test_an_unsent_error_callback_that_is_given_by_name_leaves_the_error_of_its_task(site, make_shop):
    shop = make_shop(task_routes={"report": NO_ROUTE})
    result = shop.job.apply_async(kwargs={"fails": True}, link_error="report")
    shop.run_next_task()
    assert (type(result.result), site.tasks()) == (ZeroDivisionError, [])


@pytest.mark.parametrize("acks", ["late", "early"])
def test_a_refusal_in_the_code_of_a_task_is_its_own_failure(site, make_shop, acks):
    shop = make_shop(task_acks_late=acks == "late")

    @shop.app.task(name="sender", shared=False)
    def sender():
        shop.job.s().apply_async(**NO_ROUTE)

    result = sender.delay()
    shop.run_next_task()
    assert (type(result.result), site.tasks(), site.tasks("dead")) == (NoRoute, [], [])


@pytest.mark.parametrize("requeue", [False, True])
def test_a_task_that_rejects_itself_decides_whether_it_is_requeued(site, make_shop, requeue):
    shop = make_shop()

    @shop.app.task(name="picky", shared=False)
    def picky():
        raise Reject(NoRoute() if requeue else "unwanted", requeue=requeue)

    picky.delay()
    shop.run_next_task()
    assert site.tasks("celery" if requeue else "dead", "ready") == ["picky"]


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_an_error_that_is_not_from_raftq_is_left_to_celery(site, make_shop, monkeypatch):
    shop = make_shop()
    last = (shop.job.s() | shop.job.s()).delay()
    monkeypatch.setattr(shop.job, "apply_async", Mock(side_effect=OperationalError("another broker")))
    shop.run_next_task()
    assert (str(last.parent.result), site.tasks(state="delayed")) == ("another broker", [])


def test_a_step_that_is_requeued_keeps_the_reason(site, make_shop):
    shop = make_shop()
    (shop.job.s() | shop.job.s()).delay()
    shop.run_next_task("no route")
    assert "no queue is bound" in site.client.peek("celery", state="delayed").messages[0].nack_reason


def test_a_chain_without_a_result_backend_fails_too(site, make_shop):
    shop = make_shop(result_backend=None)
    site.client.change_queue("celery", {"max_failures": 1})
    (shop.job.s() | shop.job.s()).delay()
    shop.run_next_task("no route")
    assert (shop.events.count("task-failed"), site.tasks("dead")) == (1, ["job"])


@pytest.mark.parametrize("member", ["task", "chain", "chord", "chord and chain", "ends in a body", "two bodies"])
def test_a_requeued_task_sends_each_part_of_its_chord_once(site, make_shop, monkeypatch, tmp_path, member):
    shop = make_shop(result_backend=f"file://{tmp_path}")
    monkeypatch.setattr(receiver, "BACKOFF_SECONDS", (0,) * 9)
    shop.app.conf.task_routes = {"celery.chain": {"queue": "inner"}}
    first, second, body = (shop.job.s().set(queue=name) for name in ("first", "full", "body"))
    if "chord" in member:
        first = chord([first], shop.job.s().set(queue="inner"))
    if "chain" in member:
        first |= shop.job.s().set(queue="inner")
    if member == "two bodies":
        first = chord([first], chord([shop.job.s(), shop.job.s()], shop.job.s()).set(queue="inner"))
    if member == "ends in a body":
        first |= chord([shop.job.s(), shop.job.s()], shop.job.s())
    (shop.job.s() | group(first, second) | body).delay()
    shop.run_next_task()
    shop.run_next_task()
    monkeypatch.setattr(broker.AsyncClient, "enqueue", broker.AsyncClient.enqueue.__kwdefaults__["real"])
    shop.run_next_task()
    sent = [site.tasks(name) for name in ("celery", "first", "full", "body")]
    assert sent == [[], ["job"], ["job"], ["celery.chord_unlock"]]


def lose_first_response(monkeypatch, queue):
    publish, losses = broker.Broker.publish, [OutcomeUnknown("no response")]

    def lossy_publish(sender, content, exchange, routing_key):
        publish(sender, content, exchange, routing_key)
        if routing_key == queue and losses:
            raise losses.pop()

    monkeypatch.setattr(broker.Broker, "publish", lossy_publish)
    monkeypatch.setattr(receiver, "BACKOFF_SECONDS", (0,) * 9)


@pytest.mark.parametrize("lost", ["first", "body", "step"])
def test_a_successor_whose_response_is_lost_is_stored_once(site, make_shop, monkeypatch, tmp_path, lost):
    shop = make_shop(result_backend=f"file://{tmp_path}")
    lose_first_response(monkeypatch, lost)
    first, second, body, step = (shop.job.s().set(queue=name) for name in ("first", "second", "body", "step"))
    (shop.job.s() | step if lost == "step" else shop.job.s() | group(first, second) | body).delay()
    shop.run_next_task()
    shop.run_next_task()
    assert (site.tasks(), len(site.tasks(lost))) == ([], 1)


def test_a_body_whose_publish_celery_retries_is_stored_once(site, make_shop, monkeypatch):
    shop = make_shop(task_publish_retry=True)
    lose_first_response(monkeypatch, "body")
    chord([shop.job.s()])(shop.job.s().set(queue="body"))
    shop.run_next_task()
    assert site.tasks("body") == ["job"]


def test_what_an_application_repeats_on_purpose_is_sent_again(site, make_shop):
    shop = make_shop(result_backend=None)

    @shop.app.task(name="sender", shared=False, bind=True)
    def sender(task):
        shop.job.apply_async(task_id="fixed", queue="own")
        if not task.request.delivery_info["redelivered"]:
            raise Reject(requeue=True)

    sender.apply_async(link=[shop.job.s(at).set(task_id="same", queue="linked") for at in range(2)])
    shop.run_next_task()
    shop.run_next_task()
    assert site.tasks("own") == site.tasks("linked") == ["job", "job"]


def test_a_half_sent_chord_that_cannot_be_resumed_is_sent_whole_with_warnings(site, make_shop, monkeypatch, caplog):
    shop = make_shop()
    monkeypatch.setattr(receiver, "BACKOFF_SECONDS", (0,))
    (shop.job.s() | group([shop.job.s().set(queue=name) for name in ("first", "full")]) | shop.job.s()).delay()
    shop.run_next_task()
    assert "members run twice" in caplog.text
    shop.run_next_task()
    assert site.tasks("first") == ["job", "job"]
    assert "a redrive would repeat" in site.client.peek("dead").messages[0].dead_letter.reason


def test_a_workflow_that_is_sent_again_with_the_same_ids_skips_nothing(site, make_shop, monkeypatch, tmp_path):
    shop = make_shop(result_backend=f"file://{tmp_path}")
    monkeypatch.setattr(receiver, "BACKOFF_SECONDS", (0,) * 9)
    members = group([shop.job.s().set(queue=name) for name in ("first", "full")])
    members.freeze()
    for _ in range(2):
        shop.job.apply_async(task_id="nightly", link=members)
        with shop.app.connection() as connection:
            receive(connection, [shop.app.amqp.default_queue], 1, prefetch_count=1)[0].requeue()
        shop.run_next_task()
        site.client.purge_queue("celery")
    assert site.tasks("first") == ["job", "job"]


def test_a_chord_that_gets_new_ids_in_each_attempt_is_sent_whole(site, make_shop, monkeypatch, tmp_path):
    shop = make_shop(result_backend=f"file://{tmp_path}")
    monkeypatch.setattr(receiver, "BACKOFF_SECONDS", (0,) * 9)
    first, second, body = (shop.job.s().set(queue=name) for name in ("first", "full", "body"))
    shop.job.apply_async(link=chord([first.set(task_id="first"), second], body.set(task_id="body")))
    shop.run_next_task()
    shop.run_next_task()
    assert (site.tasks("first"), site.tasks("body")) == (["job"] * 2, ["celery.chord_unlock"] * 2)


def test_a_half_sent_replacement_fails_instead_of_adding_a_polling_task_with_each_attempt(site, make_shop, tmp_path):
    shop = make_shop(result_backend=f"file://{tmp_path}")

    @shop.app.task(name="split", shared=False, bind=True)
    def split(task):
        task.replace(group(shop.job.s().set(queue=name) for name in ("first", "full")))

    result = split.delay()
    shop.run_next_task()
    assert (result.state, site.tasks("dead")) == ("FAILURE", ["split"])


@pytest.mark.parametrize("error", [OSError, asyncio.CancelledError])
def test_a_task_that_the_pool_of_threads_drops_is_requeued_and_then_rejected(site, make_shop, monkeypatch, error):
    shop = make_shop()
    monkeypatch.setattr(receiver, "BACKOFF_SECONDS", (0,))
    monkeypatch.setattr("celery.worker.request.trace_task_ret", Mock(side_effect=error))
    shop.job.delay()
    shop.run_next_task(pool=thread.TaskPool)
    assert (site.tasks(), list(state.active_requests)) == (["job"], [])
    shop.run_next_task(pool=thread.TaskPool)
    [letter] = site.client.peek("dead").messages
    assert error.__name__ in letter.dead_letter.reason


def test_a_task_that_raises_after_it_has_sent_its_retry_is_no_dead_letter(site, make_shop):
    shop = make_shop(options={"reject_failures": True})

    @shop.app.task(name="twofold", shared=False, bind=True, max_retries=1)
    def twofold(task):
        task.retry(countdown=0, throw=False)
        raise KeyError

    twofold.delay()
    for waiting, dead in [(["twofold"], []), ([], ["twofold"])]:
        shop.run_next_task()
        assert (site.tasks(), site.tasks("dead")) == (waiting, dead)


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
@pytest.mark.parametrize("pool", [TaskPool, thread.TaskPool])
@pytest.mark.parametrize("then", ["backend is down", "on_retry", "after_return", "reject", "cancel", "unsent step"])
@pytest.mark.parametrize("acks", ["late", "early"])
def test_a_task_whose_retry_was_sent_is_acked_whatever_follows(site, make_shop, monkeypatch, pool, then, acks):
    shop = make_shop(task_acks_late=acks == "late", options={"reject_failures": True})
    hooks = {then: Mock(side_effect=KeyError)} if then in ("on_retry", "after_return") else {}
    errors = {"reject": Reject(requeue=True), "cancel": asyncio.CancelledError()}

    @shop.app.task(name="charge", shared=False, bind=True, **hooks)
    def charge(task):
        task.retry(countdown=0, throw=then in ("backend is down", "on_retry"))
        if then in errors:
            raise errors[then]

    (charge.s() | shop.job.s() if then == "unsent step" else charge).delay()
    if then == "backend is down":
        monkeypatch.setattr(type(shop.app.backend), "store_result", Mock(side_effect=OSError))
    shop.run_next_task("no route", pool=pool)
    retries = [message.body["headers"]["retries"] for message in site.client.peek("celery", state="any").messages]
    assert (retries, site.tasks("dead"), list(state.active_requests)) == ([1], [], [])


@pytest.mark.parametrize("exchange", ["direct", "topic"])
def test_a_repeated_attempt_leaves_the_final_result_of_its_retry(site, make_shop, monkeypatch, tmp_path, exchange):
    shop = make_shop(result_backend=f"file://{tmp_path}", task_default_exchange_type=exchange)

    @shop.app.task(name="fetch", shared=False, autoretry_for=[OSError], max_retries=1, default_retry_delay=0)
    def fetch():
        raise OSError

    result = fetch.delay()
    with monkeypatch.context() as crash:
        crash.setattr(Request, "acknowledge", lambda _: None)
        shop.run_next_task()
    assert result.state == "RETRY"
    with shop.app.connection() as connection:
        [first] = receive(connection, [shop.app.amqp.default_queue], 1, prefetch_count=1)
        assert first.headers["retries"] == 0
        shop.run_next_task()
    shop.run_next_task()
    assert (result.state, site.tasks()) == ("FAILURE", [])


@pytest.mark.parametrize("has_body", [False, True])
def test_django_celery_results_resumes_a_group_and_fails_a_chord(site, make_shop, monkeypatch, tmp_path, has_body):
    """`search/` runs the real backend, which needs a Django project."""
    shop = make_shop(result_backend=f"file://{tmp_path}")
    monkeypatch.setattr(FilesystemBackend, "__module__", "django_celery_results.backends.database")
    workflow = shop.job.s() | group([shop.job.s().set(queue=name) for name in ("first", "full")])
    result = (workflow | shop.job.s() if has_body else workflow).delay()
    shop.run_next_task()
    if has_body:
        assert result.state == "FAILURE"
        assert "cannot resume a half-sent chord" in site.client.peek("dead").messages[0].dead_letter.reason
    else:
        assert (site.tasks(state="delayed"), site.tasks("dead")) == (["job"], [])


@pytest.mark.parametrize("successor", ["retry", "step"])
def test_a_task_with_an_unsent_successor_is_a_dead_letter_even_if_its_hook_raises(site, make_shop, successor):
    shop = make_shop()
    site.client.change_queue("celery", {"max_failures": 1})
    shop.job.on_failure = Mock(side_effect=KeyError)
    result = (shop.job.s(retry="no route" if successor == "retry" else None) | shop.job.s()).delay()
    shop.run_next_task("no route")
    assert (result.state, site.tasks("dead")) == ("FAILURE", ["job"])
