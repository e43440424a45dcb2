"""Django system checks for settings that fail once a worker runs next to the web server."""

from typing import Any

from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured

from raftq.django import project


def check_sqlite(**_: Any) -> list[checks.CheckMessage]:
    """Warn of deferred SQLite transactions: one that reads and then writes fails at once if a task is writing."""
    return [
        checks.Warning(
            f'Web requests can fail with "database is locked" while a worker writes to the SQLite database {alias!r}.',
            hint=f"Add 'transaction_mode': 'IMMEDIATE' to DATABASES[{alias!r}]['OPTIONS'].",
            id="raftq.W001",
        )
        for alias, database in settings.DATABASES.items()
        if database.get("ENGINE", "").endswith(("sqlite3", "spatialite"))
        and database.get("NAME") != ":memory:"
        and "mode=memory" not in str(database.get("NAME"))
        and str(database.get("OPTIONS", {}).get("transaction_mode")).upper() not in {"IMMEDIATE", "EXCLUSIVE"}
    ]


def check_worker(**_: Any) -> list[checks.CheckMessage]:
    """Refuse a RAFTQ_WORKER that is no worker, or whose rows another relay would send elsewhere."""
    if not project.has_worker():
        return []

    try:
        project.named_worker()
    except (ImportError, ImproperlyConfigured) as error:
        return [checks.Error(f"Cannot load RAFTQ_WORKER: {error}", id="raftq.E001")]

    problem = project.backend_relay_problem()
    return [checks.Error(problem, id="raftq.E002")] if problem else []
