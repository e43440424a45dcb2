from __future__ import annotations

from django.apps import AppConfig
from django.core import checks

from raftq.django.system_checks import check_sqlite


class RaftqConfig(AppConfig):  # type: ignore[misc]
    name = "raftq.django"
    label = "raftq"  # by default it would be "django"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        checks.register(check_sqlite)
