"""The checks that `manage.py check` runs."""

import pytest
from django.conf import settings
from django.core import checks
from django.core.checks.registry import registry
from django.core.management import call_command
from django.core.management.base import SystemCheckError


@pytest.mark.parametrize(("mode", "warnings"), [(None, 1), ("DEFERRED", 1), ("immediate", 0), ("EXCLUSIVE", 0)])
def test_deferred_sqlite_transactions_cause_a_warning(monkeypatch, mode, warnings):
    monkeypatch.setitem(settings.DATABASES["default"], "OPTIONS", {"transaction_mode": mode})
    assert sum("transaction_mode" in str(message) for message in checks.run_checks()) == warnings


@pytest.mark.parametrize("name", ["raftq_worker", "raftq_dev", "raftq_check"])
def test_the_commands_run_the_checks_without_a_database_which_may_be_down_or_locked(name, monkeypatch):
    def refuse(databases, **_):
        return [checks.Error(f"checked with the databases {databases}")]

    monkeypatch.setattr(registry, "registered_checks", set())
    checks.register(refuse)
    with pytest.raises(SystemCheckError, match=r"checked with the databases \[\]"):
        call_command(name, skip_checks=False)
