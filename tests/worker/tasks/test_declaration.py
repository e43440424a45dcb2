"""A declaration or an option that cannot work raises at once, and says what to write."""

import asyncio
import functools
import inspect
import pickle
import runpy
import subprocess
import sys
from datetime import UTC, datetime
from functools import wraps
from unittest import mock
from uuid import UUID

import pytest

from raftq import SyncDelivery, Worker
from raftq.testing import Recorder
from raftq.worker.failures.retry_rule import BackoffRule
from raftq.worker.handler_function import NextOptions
from raftq.worker.task_function import CallOptions

worker = Worker(task_queue="declared-tasks")


@worker.task(name="shop.welcome", priority=3, delay_seconds=60)
async def welcome(user: int, *, language: str = "en") -> None: ...


def job(user: int) -> None: ...


def test_a_message_has_the_documented_format():
    message = welcome.message(7)
    assert (message.body, message.attributes) == (
        {"user": 7},
        {"kind": "shop.welcome", "raftq_kind_for": "declared-tasks"},
    )
    assert welcome.with_result().attributes == message.attributes | {"raftq_result_as": "user"}
    assert welcome.using(attributes=welcome.with_result().attributes).message(7) == message
    assert Worker().task(job).message(7).queue == "raftq.tasks"


def test_using_takes_every_option_of_a_message():
    assert CallOptions.__annotations__.keys() == {"queue", "outbox", "external_id", *NextOptions.__annotations__}


def test_using_overrides_the_decorator_and_none_removes_a_default():
    eta = datetime(2030, 1, 1, tzinfo=UTC)
    callers = welcome, welcome.using(priority=None), welcome.using(priority=9).using(eta=eta), welcome.using(eta=None)
    messages = [caller.message(7) for caller in callers]
    found = [(each.priority, each.delay_seconds, each.eta) for each in messages]
    assert found == [(3, 60, None), (0, 60, None), (9, None, eta), (3, 60, None)]


def test_only_dedup_ids_and_replace_keys_get_the_prefix_and_only_once():
    message = welcome.using(dedup_id=7, replace_key="a", group=UUID(int=1)).using(wait_for="paid").message(7)
    keys = message.dedup_id, message.replace_key, message.group, message.wait_for
    assert keys == ("shop.welcome:7", "shop.welcome:a", str(UUID(int=1)), "paid")


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"countdown": 5}, "delay_seconds="),
        ({"run_after": 5}, "eta="),
        ({"queue_name": "a"}, "queue="),
        ({"retries": 5}, "in @worker.task"),
        ({"delay_seconds": 60, "expires_seconds": 10}, "never be delivered"),
        ({"priority": 50}, "0 to 9"),
        ({"queue": "urgnet"}, "no worker would run"),
        ({"dedup_id": "é" * 58}, "116 bytes, but must have 1 to 115"),
        ({"replace_key": ""}, "0 bytes"),
        ({"dedup_id": object()}, "must be text"),
        ({"dedup_until": "done"}, "needs a key"),
        ({"attributes": {"kind": "other"}}, "must be 'shop.welcome'"),
        ({"attributes": dict.fromkeys(map(str, range(63)), 1)}, "no room"),
        ({"when": "failed"}, "pass it in `then`"),
    ],
)
def test_a_wrong_option_of_a_call_is_refused(options, text):
    with Recorder() as recorder, pytest.raises((TypeError, ValueError), match=text):
        welcome.using(**options).enqueue(7)
    assert not recorder.messages


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda: welcome.enqueue(7, delay_seconds=5), r"using\(delay_seconds"),
        (lambda: welcome.using(priority=1)(7), "not callable"),
        (lambda: welcome.delay(7), r"welcome\.enqueue"),
        (lambda: welcome.enqueue_many([7]), "takes messages"),
        (lambda: welcome.using(priority=1).enqueue_many([welcome.message(7)]), "their own options"),
        (lambda: welcome.using(when="failed").with_result(), "does not take None"),
        (lambda: welcome.job("1-0-1").result(), "result_seconds"),
        (lambda: Worker().task(queue=["a", "b"])(job).job("1-0-1"), "several queues"),
        (lambda: Worker().task(name="pair")(lambda a, b: None).with_result(), "require no other"),
        (lambda: Worker().task("mails"), "queue='mails'"),
        (lambda: Worker().task(lambda: None), "pass name="),
        (lambda: Worker().task(name="bound")(lambda self: None), "current_delivery"),
        (lambda: Worker().task(name="a:b")(job), "no valid name"),
        (lambda: Worker().task(max_retries=3), r"\(retries="),
        (lambda: Worker().task(dedup_id="a"), "for each call"),
        (lambda: Worker().task(priority=10), "0 to 9"),
        (lambda: Worker().task(dead_letter_queue=""), "always has a dead-letter queue"),
        (lambda: Worker().task(result_seconds=0), "to keep no results"),
        (lambda: Worker().task(delay_seconds=9, expires_seconds=5), "never be delivered"),
        (lambda: Worker().task(name="a")(wraps(lambda db: None)(lambda: None)).enqueue(), "a decorator supplies"),
        (lambda: Worker().task(concurrency=1), "add queue="),
        (lambda: Worker().task(backoff_seconds=lambda attempt: 1), "the attempt and the exception"),
        (lambda: worker.task(name="shop.welcome")(job), "already has a task"),
        (lambda: worker.task(dead_letter_queue="other")(job), "the same dead_letter_queue"),
        (lambda: worker.handler("declared-tasks", kind="x")(job), "tasks and handlers"),
        (lambda: worker.schedule("daily", interval_seconds=1)(welcome), "missing a required argument"),
        (lambda: worker.schedule("daily", interval_seconds=1, body=7)(welcome), "by name"),
    ],
)
def test_a_mistake_says_what_to_write(call, text):
    with pytest.raises((TypeError, ValueError, AttributeError), match=text):
        call()


def test_another_worker_cannot_put_a_handler_on_a_queue_of_tasks():
    first = Worker()
    first.task(queue="declared-tasks")(job)
    with pytest.raises(ValueError, match="tasks and handlers"):
        Worker().handler("declared-tasks")(job)


def test_a_parameter_for_the_delivery_is_refused():
    def report(delivery: SyncDelivery | None = None): ...

    with pytest.raises(TypeError, match="current_delivery"):
        Worker().task(report)


def test_a_task_stays_an_ordinary_function():
    assert asyncio.run(welcome(7)) is None
    assert pickle.loads(pickle.dumps(welcome.job("1-0-1")))._task is welcome
    assert list(inspect.signature(welcome).parameters) == ["user", "language"]
    assert inspect.iscoroutinefunction(welcome)
    assert inspect.iscoroutinefunction(welcome.aenqueue)
    with mock.patch.object(welcome, "aenqueue") as aenqueue:
        asyncio.run(welcome.aenqueue(7))
    aenqueue.assert_awaited_once_with(7)


def test_a_wrapper_above_the_decorator_has_no_enqueue():
    assert not hasattr(functools.wraps(welcome)(lambda: None), "enqueue")


def test_a_script_has_the_name_of_its_module_and_may_be_imported_too(tmp_path):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").touch()
    (script := tmp_path / "shop/jobs.py").write_text("@worker.task\ndef clean(): ...")
    shared = {"worker": Worker()}
    tasks = [runpy.run_path(str(script), shared, name)["clean"] for name in ("__main__", "shop.jobs")]
    assert [task.name for task in tasks] == ["shop.jobs.clean"] * 2


TYPED = """
from typing import assert_type
from raftq import HandlerFunction, TaskFunction, Worker, outbox
worker = Worker()

@worker.task
def add(a: int, *, priority: str = "") -> int:
    return a

@worker.schedule("often", interval_seconds=1)
@worker.task(backoff_seconds=lambda attempt, error: attempt * 2)
async def fetch() -> bytes:
    return b""

@worker.handler("sums")
def double(number: int) -> int:
    return 2 * number

tasks: list[TaskFunction[..., object]] = [add, fetch]
handlers: list[HandlerFunction[..., object]] = [double]

async def view() -> None:
    assert_type(add(1), int)
    assert_type(add.using(priority=9).enqueue(1, priority="x").result(), int)
    assert_type(await (await fetch.aenqueue()).aresult(), bytes)
    outbox.enqueue(object(), add.using(then=add.with_result()).message(1))
    add.enqueue("1")  # wrong
    await add.aenqueue()  # wrong
    add.aenqueue(1)  # wrong
    add.using(countdown=5)  # wrong
    add.using(priority=1)(1)  # wrong
    add.delay(1)  # wrong
    worker.task(max_retries=3)  # wrong
"""


@pytest.mark.slow
@pytest.mark.timeout(900)  # without the cache that `make check` leaves, mypy first analyzes all of raftq
def test_type_checkers_know_the_arguments_and_the_result(tmp_path, pytestconfig):
    (program := tmp_path / "typed_tasks.py").write_text(TYPED)
    command = [sys.executable, "-m", "mypy", "--strict", program]
    said = subprocess.run(command, capture_output=True, text=True, cwd=pytestconfig.rootpath).stdout
    wrong = {number for number, line in enumerate(TYPED.splitlines(), 1) if "# wrong" in line}
    assert {int(line.split(":")[1]) for line in said.splitlines() if ": error:" in line} == wrong, said


def test_a_backoff_function_chooses_the_default_with_none(caplog):
    assert BackoffRule(lambda attempt, error: None)(1, KeyError()) is None
    assert not caplog.records
