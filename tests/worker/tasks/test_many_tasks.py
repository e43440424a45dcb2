"""A task costs the same to declare, to start and to find, however many tasks its queue has."""

import sys
from unittest import mock

import pytest

from raftq import Worker
from raftq.worker.arguments.kind_routing import select_handler
from tests.worker.memory_worker import drain, with_memory_node


def nothing():
    pass


def declare(worker, numbers):
    return [worker.task(name=f"task{number}")(nothing) for number in numbers]


def lines_run_by(function):
    lines = []

    def trace(_frame, event, _argument):
        lines.append(event)
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        function()
    finally:
        sys.settrace(previous)
    return len(lines)


@pytest.mark.sweep
def test_declaring_and_finding_a_task_does_not_depend_on_the_number_of_tasks():
    def costs(count):
        worker = Worker("http://127.0.0.1:1", task_queue="many")
        declare(worker, range(count))
        [binding] = worker._bindings
        delivery = mock.Mock(attributes={"kind": f"task{count}"})
        return (
            lines_run_by(lambda: declare(worker, [count])),
            lines_run_by(lambda: select_handler("many", binding.handlers, delivery)),
        )

    for few, many in zip(costs(3), costs(1000), strict=True):
        assert many < few + 500


def test_a_task_is_refused_if_any_task_of_its_queue_has_its_name():
    worker = Worker()
    declare(worker, range(5))
    with pytest.raises(ValueError, match="already has a task task3"):
        declare(worker, [3])


@with_memory_node
async def test_a_start_reads_the_settings_of_a_queue_as_often_for_many_tasks_as_for_one(client):
    async def reads(count):
        worker = Worker(client, task_queue=f"tasks{count}", timeout_seconds=60)
        declare(worker, range(count))
        with mock.patch.object(client, "_queue_details", wraps=client._queue_details) as read:
            await drain(worker)
        return read.call_count

    assert 0 < await reads(20) == await reads(1)
