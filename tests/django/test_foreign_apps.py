"""The `tasks.py` and the task backends of others do not stop a project that uses RAFTQ_WORKER."""

import sys

import pytest
from django.conf import settings
from django.core import checks
from django.test import override_settings

import raftq.django
from raftq import Worker
from raftq.cli.workers.loading import load_worker
from raftq.django import project
from raftq.django.backend import RaftqBackend
from raftq.node.exit_codes import Fatal
from tests.django import tasks


class Subclass(RaftqBackend):
    pass


class Foreign:
    def __init__(self, *_):
        raise AssertionError("raftq has no reason to create another backend")


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Load the worker of a project with the apps `foreign` and `own`, whose `tasks.py` have the given texts."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(tasks, "worker", Worker(), raising=False)

    def load(foreign, own="", **more):
        for app, text in ("foreign", foreign), ("own", own):
            (tmp_path / app).mkdir()
            (tmp_path / app / "__init__.py").touch()
            (tmp_path / app / "tasks.py").write_text(text)
        config = "from django.apps import AppConfig\nclass Config(AppConfig):\n    name = 'foreign'"
        (tmp_path / "foreign/apps.py").write_text(config)

        installed = [*settings.INSTALLED_APPS, "foreign.apps.Config", "own"]
        with override_settings(RAFTQ_WORKER="tests.django.tasks.worker", INSTALLED_APPS=installed, TASKS={}, **more):
            return load_worker("raftq.django:worker")

    vars(raftq.django).pop("worker", None)
    yield load
    vars(raftq.django).pop("worker", None)
    for name in [name for name in sys.modules if name.partition(".")[0] in ("foreign", "own")]:
        del sys.modules[name]


@pytest.mark.parametrize("text", ["import missing_library", "from django.conf import settings\nsettings.HUEY"])
def test_an_error_in_the_tasks_of_an_app_stops_the_worker_and_names_the_setting(load, text):
    with pytest.raises(Fatal, match='add "foreign" to the setting RAFTQ_EXCLUDE_APPS'):
        load(text)


def test_a_syntax_error_is_blamed_on_its_file_and_not_on_raftq_or_the_app(load):
    with pytest.raises(Fatal, match=r"^cannot import the Django project: SyntaxError: .*own/tasks\.py:1\)$"):
        load("", own="def (")


@pytest.mark.parametrize("name", ["foreign", "foreign.apps.Config"])
def test_only_the_apps_that_the_setting_names_are_left_out(load, name):
    assert load("import missing_library", RAFTQ_EXCLUDE_APPS=[name]) is tasks.worker
    assert "own.tasks" in sys.modules


def test_a_string_instead_of_a_list_of_apps_is_refused(load):
    with pytest.raises(Fatal, match="must be a list"):
        load("", RAFTQ_EXCLUDE_APPS="foreign")


@pytest.mark.parametrize(
    "value",
    [
        {"default": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}},
        {"default": {"BACKEND": f"{__name__}.Foreign"}},
        {"cleanup": "daily"},
        ["cleanup"],
    ],
)
def test_other_backends_do_not_import_the_backend_of_raftq(monkeypatch, value):
    monkeypatch.setitem(sys.modules, "raftq.django.backend", None)
    monkeypatch.setattr(settings, "TASKS", value)
    assert project.backend_relay_problem() is None


def test_a_subclass_of_the_backend_that_would_relay_elsewhere_is_refused(monkeypatch):
    monkeypatch.setattr(tasks, "worker", Worker(), raising=False)
    backends = {"default": {"BACKEND": f"{__name__}.Subclass", "OPTIONS": {"namespace": "office"}}}
    with override_settings(RAFTQ_WORKER="tests.django.tasks.worker", TASKS=backends):
        assert "raftq.E002" in [message.id for message in checks.run_checks()]
