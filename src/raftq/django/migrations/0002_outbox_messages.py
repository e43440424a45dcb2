from typing import Any

from django.db import migrations, models

from raftq.outbox.schema import DIALECTS, TABLE, statements


def create(_apps: Any, editor: Any) -> None:
    """Create the table of `raftq.outbox.enqueue`, if the outbox supports this kind of database."""
    for statement in statements(editor.connection.vendor) if editor.connection.vendor in DIALECTS else ():
        editor.execute(statement)


def remove(_apps: Any, editor: Any) -> None:
    editor.execute(f"DROP TABLE IF EXISTS {TABLE}")


class Migration(migrations.Migration):  # type: ignore[misc]
    dependencies = [("raftq", "0001_initial")]
    operations = [
        migrations.SeparateDatabaseAndState(
            database_operations=[migrations.RunPython(create, remove)],
            state_operations=[
                migrations.CreateModel(
                    name="OutboxMessage",
                    fields=[("number", models.BigAutoField(primary_key=True, serialize=False))],
                    options={
                        "db_table": TABLE,
                        "base_manager_name": "objects",
                        "default_permissions": (),
                        "required_db_features": ["supports_partial_indexes"],
                    },
                )
            ],
        )
    ]
