"""Django's tasks support or refuse each field of `HandlerOptions`."""

from types import SimpleNamespace

import pytest
from django.core.exceptions import ImproperlyConfigured

from raftq.django import RaftqBackend, task_options
from raftq.django.options import RaftqTask, get_task_options
from raftq.worker.options import HandlerOptions
from tests.worker.helpers import OPTION_VALUES

OF_BOTH = {"retries", "backoff_seconds", "retry_on", "timeout_seconds", "circuit_breaker_seconds"}
OF_TASKS = {*OF_BOTH, "progress_timeout_seconds"}
pytestmark = pytest.mark.parametrize("name", HandlerOptions._fields)


@pytest.mark.sweep
def test_a_task_has_an_option_or_refuses_it(name):
    option = {name: OPTION_VALUES[name]}
    assert (name in RaftqTask.__dataclass_fields__) == (name in OF_TASKS)
    if name in OF_TASKS:
        assert get_task_options(SimpleNamespace(func=task_options(**option)(lambda: None))) == option
    else:
        with pytest.raises(TypeError, match=name):
            task_options(**option)


def test_a_backend_has_an_option_or_refuses_it(name):
    settings = {"OPTIONS": {name: OPTION_VALUES[name]}}
    if name in {*OF_BOTH, "result_seconds"}:
        assert getattr(RaftqBackend("default", settings).settings.handler_options(), name) == OPTION_VALUES[name]
    else:
        with pytest.raises(ImproperlyConfigured, match=name):
            RaftqBackend("default", settings)
