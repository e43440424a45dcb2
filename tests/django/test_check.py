"""`manage.py raftq_check`."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest
from django.core.management import CommandError, call_command

import raftq.django
from raftq import Client
from tests.django import tasks


@pytest.fixture(autouse=True)
def _forget_worker() -> Iterator[None]:
    """The module caches the worker of the project."""
    with mock.patch.dict(vars(raftq.django)):
        yield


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
