from typing import Any

from django.apps import AppConfig
from django.conf import settings
from django.core import checks
from django.db import connections, router
from django.db.backends.signals import connection_created
from django.db.models.signals import pre_migrate

from raftq.django import project
from raftq.django.system_checks import check_sqlite, check_worker
from raftq.django.transactions import watch_callbacks
from raftq.outbox.schema import DIALECTS, TABLE, statements
from raftq.worker.enqueuing.worker_client import WorkerClient
from raftq.worker.threads import django_connections


class RaftqConfig(AppConfig):  # type: ignore[misc]
    name = "raftq.django"
    label = "raftq"  # by default it would be "django"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        checks.register(check_sqlite)
        checks.register(check_worker)

        pre_migrate.connect(_create_table_without_migrations, sender=self)

        django_connections.track()
        if len(settings.DATABASES) > 1:
            connection_created.connect(watch_callbacks)
            for connection in django_connections.tracked():
                watch_callbacks(connection)

        WorkerClient.project = project
        if project.has_worker():
            project.outbox_database()


def _create_table_without_migrations(sender: AppConfig, using: str, **_: Any) -> None:
    """Without migrations, as in many tests, Django would create the table from its model, which lacks most columns."""
    from django.db.migrations.loader import MigrationLoader  # slow to import

    migrations_module, _is_explicit = MigrationLoader.migrations_module(sender.label)
    connection = connections[using]
    if migrations_module is not None or connection.vendor not in DIALECTS:
        return

    is_allowed = router.allow_migrate_model(using, sender.get_model("OutboxMessage"))
    if is_allowed and TABLE not in connection.introspection.table_names():
        with connection.schema_editor() as editor:
            for statement in statements(connection.vendor):
                editor.execute(statement)
