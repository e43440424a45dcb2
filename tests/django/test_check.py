"""`manage.py raftq_check`."""

import json
import logging
from collections.abc import Iterator
from contextlib import nullcontext
from functools import wraps
from typing import Any
from unittest import mock

import pytest
from django.core.management import CommandError, call_command
from django.db import transaction

import raftq.django
from raftq import Client
from tests.django import tasks


@pytest.fixture(autouse=True)
def _forget_worker() -> Iterator[None]:
    """The module caches the worker of the project."""
    with mock.patch.dict(vars(raftq.django)):
        vars(raftq.django).pop("worker", None)  # of a test in another file
        yield


@pytest.mark.sweep
def test_tasks_that_fit_pass_and_are_not_run(client: Client, capsys: pytest.CaptureFixture[str]) -> None:
    tasks.done.clear()
    tasks.note.enqueue("second", times=2)
    tasks.fail.enqueue(0)  # takes the context
    call_command("raftq_check", "--json")
    reports = json.loads(capsys.readouterr().out)["queues"]
    assert [(each["queue"], each["namespace"], each["checked"], each["status"]) for each in reports] == [
        ("default", None, {"waiting": 2}, "incomplete"),  # the node has no archive
        ("mails", None, {}, "incomplete"),
        ("reports", "office", {}, "incomplete"),
    ]
    assert not tasks.done


def test_each_task_has_its_own_result(client: Client, capsys: pytest.CaptureFixture[str]) -> None:
    tasks.note.enqueue("first")
    call_command("raftq_check", "--json")
    default, mails, _ = (report["handlers"] for report in json.loads(capsys.readouterr().out)["queues"])
    assert [default[f"tests.django.tasks.{name}"]["status"] for name in ("note", "fail")] == ["ok", "no data"]
    assert "tests.django.tasks.note" not in mails


def with_session(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        kwargs["session"] = "open"
        return function(*args, **kwargs)

    return wrapper


def with_logging(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        logging.getLogger("tasks").info("%s starts with %r", function.__name__, args, extra={"options": kwargs})
        result = function(*args, **kwargs)
        print(f"done with {args} and {kwargs!r}")
        return result

    return wrapper


def with_logged_default(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        print(f"session: {kwargs.setdefault('session', 'open')}")
        return function(*args, **kwargs)

    return wrapper


def with_tenant(function):
    @wraps(function)
    def wrapper(tenant, *args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("decorator", "args", "status"),
    [
        (with_session, [1], "untyped"),
        (mock.patch("os.getlogin"), [1], "untyped"),
        (with_tenant, [1, 2, 3], "untyped"),
        (with_tenant, [], "error"),
        (with_logging, [1], "error"),
        (with_logged_default, [1], "untyped"),
        (transaction.atomic, [1, 2], "ok"),
        (transaction.atomic, [1], "error"),
    ],
)
def test_a_decorated_task_fails_only_if_it_certainly_cannot_run(client, capsys, monkeypatch, decorator, args, status):
    def bill(order, session): ...

    bill.__qualname__ = "bill"
    monkeypatch.setattr(tasks, "bill", tasks.task(decorator(bill)), raising=False)
    client.queue("default").enqueue({"task": "tests.django.tasks.bill", "args": args})
    with pytest.raises(CommandError) if status == "error" else nullcontext():
        call_command("raftq_check", "--json", "--queue=default", "--fail-on-reject")
    assert json.loads(capsys.readouterr().out)["queues"][0]["handlers"]["tests.django.tasks.bill"]["status"] == status


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("job", "text"),
    [
        ({"task": "tests.django.tasks.note"}, "missing a required argument: 'what'"),  # openedx-platform#14033
        ({"task": "tests.django.tasks.renamed"}, "cannot be loaded: ImportError"),  # sentry#83313
        ({"task": "tests.django.tasks.note", "args": [1], "kwargs": {"old": "s3cret"}}, "keyword argument 'old'"),
        ({"task": "tests.django.tasks.fail", "args": ["s3cret", 2]}, "too many positional arguments"),
        ({"task": "os.getpid"}, "`os.getpid` is not a task"),
        ({}, "missing field `task`"),
    ],
)
def test_a_task_that_cannot_be_called_is_an_error(
    client: Client, capsys: pytest.CaptureFixture[str], job: dict[str, Any], text: str
) -> None:
    client.queue("default").enqueue(job)
    with pytest.raises(CommandError) as raised:
        call_command("raftq_check", "--json", "--backend=default", "--queue=default")
    output = capsys.readouterr().out
    [report] = json.loads(output)["queues"]
    finding = report["findings"][0]
    assert (raised.value.returncode, finding["level"], finding["text"][-len(text) :]) == (40, "error", text)
    assert "s3cret" not in output
