"""The import of Django's tasks API."""

import runpy
import sys

import django
import pytest

from raftq.django import tasks_api


def test_a_backport_older_than_0_9_is_refused(monkeypatch):
    monkeypatch.setattr(django, "VERSION", (5, 2, 0, "final", 0))
    monkeypatch.setattr("importlib.util.find_spec", {"django_tasks": object()}.get)
    with pytest.raises(ImportError, match=r"needs django-tasks 0\.9 or later"):
        runpy.run_path(tasks_api.__file__)


def test_without_the_backport_the_error_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(django, "VERSION", (5, 2, 0, "final", 0))
    monkeypatch.setitem(sys.modules, "django_tasks", None)
    with pytest.raises(ModuleNotFoundError, match="run `pip install django-tasks`"):
        runpy.run_path(tasks_api.__file__)
