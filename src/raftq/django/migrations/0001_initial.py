import uuid

from django.db import migrations, models


class Migration(migrations.Migration):  # type: ignore[misc]
    initial = True
    operations = [
        migrations.CreateModel(
            name="OutboxTask",
            fields=[
                ("number", models.BigAutoField(primary_key=True, serialize=False)),
                ("result_id", models.UUIDField(default=uuid.uuid4, editable=False, unique=True)),
                ("enqueued_at", models.DateTimeField(auto_now_add=True)),
                ("backend", models.CharField(max_length=128)),
                ("queue", models.CharField(max_length=128)),
                ("job", models.JSONField()),
                ("trace", models.JSONField(default=dict)),
                ("message_id", models.CharField(blank=True, max_length=64)),
                ("refusal", models.TextField(blank=True)),
                ("expires_at", models.DateTimeField(null=True)),
            ],
            options={
                "verbose_name": "task in the outbox",
                "verbose_name_plural": "tasks in the outbox",
                "indexes": [models.Index(fields=["expires_at", "queue", "number"], name="raftq_outbox")],
            },
        ),
    ]
