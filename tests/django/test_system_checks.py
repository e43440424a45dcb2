"""The checks that `manage.py check` runs."""

import pytest
from django.conf import settings
from django.core import checks


@pytest.mark.parametrize(("mode", "warnings"), [(None, 1), ("DEFERRED", 1), ("immediate", 0), ("EXCLUSIVE", 0)])
def test_deferred_sqlite_transactions_cause_a_warning(monkeypatch, mode, warnings):
    monkeypatch.setitem(settings.DATABASES["default"], "OPTIONS", {"transaction_mode": mode})
    assert sum("transaction_mode" in str(message) for message in checks.run_checks()) == warnings
