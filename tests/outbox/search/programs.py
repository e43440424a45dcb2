"""The processes of a scenario: `python programs.py application`, `django`, `standalone` or `released`.

The variable SCENARIO has the settings. The application runs one transaction for each line of its input.
"""

import contextlib
import json
import os
import sys
from datetime import UTC, datetime, timedelta

SCENARIO = json.loads(os.environ["SCENARIO"])


def set_up_django(database):
    import django
    import pymysql
    from django.conf import settings

    pymysql.version_info = (2, 2, 7, "final", 0)  # Django asks for a version of mysqlclient
    pymysql.install_as_MySQLdb()
    databases = {"default": database, "orders": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
    if SCENARIO["has_hanging_database"]:
        databases["reports"] = {"ENGINE": "django.db.backends.postgresql", "NAME": "r", "HOST": SCENARIO["hanging"]}
    backend = {"BACKEND": "raftq.django.RaftqBackend", "QUEUES": ["default", "tasks-a", "tasks-b"]}
    settings.configure(
        INSTALLED_APPS=["raftq.django"],
        DATABASES=databases,
        USE_TZ=SCENARIO["USE_TZ"],
        TIME_ZONE=SCENARIO["TIME_ZONE"],
        TASKS={"default": backend | {"OPTIONS": {"result_seconds": SCENARIO["result_seconds"]}}},
    )
    django.setup()


def value_of(kind):
    from django.utils.safestring import SafeString

    if kind == "oversized":
        return "x" * 1_100_000
    values = {"template": SafeString("<b>é</b>"), "nul": "a\0b", "nested": {"z": [1, None], "a": "%s"}, "float": 1e16}
    return values.get(kind, "größe")


def note(key, value): ...


def run_application():
    set_up_django(SCENARIO["direct"])
    from django.core.management import call_command
    from django.db import connection, transaction
    from django.tasks import task

    from raftq import outbox

    noting = task(note)

    def enqueue(key, queue, value, options):
        if queue.startswith("messages"):
            unique = {"dedup_id": f"key-{key}", "dedup_until": "done"} if options.pop("unique", False) else {}
            outbox.enqueue(connection, queue, {"args": [key, value_of(value)]}, **options, **unique)
            return
        now = {"aware": datetime.now(UTC), "naive": datetime.now().replace()}.get(options["run_after"])
        later = now and now + timedelta(hours=1)
        noting.using(queue_name=queue, priority=options["priority"] * 10, run_after=later).enqueue(key, value_of(value))

    def fail():
        raise ConnectionError("the cache is down")

    call_command("migrate", verbosity=0)
    print("ready", flush=True)
    for line in sys.stdin:
        rows, ending = json.loads(line)
        has_two = ending in ("two commits", "other rolls back", "failing callback")
        with contextlib.suppress(ConnectionError), transaction.atomic("orders") if has_two else contextlib.ExitStack():
            if ending == "failing callback":
                transaction.on_commit(fail, "orders")
            with transaction.atomic():
                with transaction.atomic():
                    for row in rows:
                        enqueue(**row)
                    transaction.set_rollback(ending == "savepoint")
                transaction.set_rollback(ending == "rollback")
            if ending == "other rolls back":
                transaction.set_rollback(True, "orders")
        print("done", flush=True)


def shorten_timeouts():
    from raftq.outbox import connections, queue_sender, relay_thread, sqlite_lock, watchdog

    watchdog.TIMEOUT_SECONDS = (1.0, 8.0)
    connections.IDLE_SECONDS, connections.SQLITE_IDLE_SECONDS, sqlite_lock.FROZEN_SECONDS = 4, 0.5, 4
    queue_sender.PASS_SECONDS, queue_sender.RECORD_RETRY_SECONDS = 0.5, 0.3
    relay_thread.RETRY_SECONDS, relay_thread.RETRY_FACTOR = 0.2, 1.0


def run_relay(kind):
    if kind != "released" and not SCENARIO["has_real_timeouts"]:
        shorten_timeouts()
    if kind == "standalone" or (kind == "released" and SCENARIO["url"]):
        from raftq.cli.main import main

        sys.argv[1:] = [
            "outbox",
            "relay",
            "--outbox",
            SCENARIO["url"] if kind == "released" else SCENARIO["faulty_url"],
        ]
        main()
    else:
        set_up_django(SCENARIO["direct" if kind == "released" else "faulty"])
        from django.core.management import call_command

        call_command("raftq_worker", "--queue", "default")


if __name__ == "__main__":
    run_application() if sys.argv[1] == "application" else run_relay(sys.argv[1])
