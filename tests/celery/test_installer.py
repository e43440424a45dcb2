"""A protection is installed whole or not at all. `test_plugin.py` tries a changed Celery in real processes."""

import re
import sys
from pkgutil import resolve_name

import pytest
from celery.app import trace

from raftq.celery import installer
from raftq.celery.patches import PROTECTIONS, TRACER, Protection

NAMES = sorted({name for each in PROTECTIONS for name in each.patched})


@pytest.fixture
def patched(monkeypatch):
    names = []
    monkeypatch.setattr(installer, "_patch", lambda name, _hooks: names.append(name))
    return names


def test_a_supported_celery_has_every_name_and_frame(patched):
    assert installer.install(PROTECTIONS) == []
    assert sorted(set(patched)) == NAMES


@pytest.mark.sweep
@pytest.mark.parametrize("name", NAMES)
def test_a_missing_name_turns_off_exactly_the_protections_that_need_it(patched, monkeypatch, name):
    path, attribute = re.split(r"[.:](?=\w+$)", name)
    for owner in getattr(resolve_name(path), "__mro__", [resolve_name(path)]):
        if attribute in vars(owner):
            monkeypatch.delattr(owner, attribute)
    off = [each for each in PROTECTIONS if name in each.patched + (each.requires or each).patched]
    for protection, warning in zip(off, installer.install(PROTECTIONS), strict=True):
        assert (protection.promise in warning, name in warning) == (True, True)
    assert patched == [other for each in PROTECTIONS if each not in off for other in each.patched]


@pytest.mark.parametrize(
    "needs",
    [{"frames": (("celery.app.trace", "gone"),)}, {"frames": (("celery.gone", "run"),)}, {"used": ("celery.gone",)}],
)
def test_a_renamed_function_or_module_turns_its_protection_off(patched, needs):
    [warning] = installer.install([Protection("promise", "sent_retries", ("celery:Celery.send_task",), **needs)])
    assert ("gone" in warning, patched) == (True, [])


def test_hooks_that_cannot_be_imported_turn_only_their_protection_off(patched, monkeypatch):
    monkeypatch.setitem(sys.modules, "raftq.celery.dropped_tasks", None)
    [warning] = installer.install(PROTECTIONS)
    assert "returns to its queue" in warning


def test_a_frame_is_found_after_another_library_has_replaced_its_function(monkeypatch):
    for name in ("build_tracer", "trace_task"):
        monkeypatch.setattr(trace, name, lambda: None)
    assert installer._has_frame.__wrapped__(TRACER)
