"""Builds the settings from the variable COMBINATION."""

import json
import os
import sys
from pathlib import Path

COMBINATION = json.loads(os.environ["COMBINATION"])
FOLDER = Path(COMBINATION["folder"])


def sqlite(name):
    return {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": FOLDER / name,
        "OPTIONS": {"timeout": 60, "transaction_mode": "IMMEDIATE"},
        "TEST": {"NAME": FOLDER / f"test-{name}"},
    }


default = COMBINATION["postgres"] or sqlite("default")
default["CONN_HEALTH_CHECKS"] = COMBINATION["database"] == "postgresql"
if COMBINATION["database"] == "persistent":
    default["CONN_MAX_AGE"] = None
if COMBINATION["database"] == "pool":
    default["OPTIONS"] = {"pool": True}
default["ATOMIC_REQUESTS"] = COMBINATION["atomic_requests"] != "nonatomic"
# Django's migrations and its test runner need autocommit.
default["AUTOCOMMIT"] = COMBINATION["autocommit"] == "autocommit" or sys.argv[1:2] in (["migrate"], ["test"])
legacy = sqlite("legacy") | {"ATOMIC_REQUESTS": COMBINATION["atomic_requests"] == "two_atomic"}

DATABASES = {"default": default, "legacy": legacy}
MIGRATION_MODULES = {"raftq": None} if COMBINATION["migrations"] == "syncdb" else {}
SECRET_KEY = "of a test"
USE_TZ = True
ALLOWED_HOSTS = ["*"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
INSTALLED_APPS = ["shop", "raftq.django"]
MIDDLEWARE = ["shop.callers.committing_middleware"]
ROOT_URLCONF = "shop.callers"
SILENCED_SYSTEM_CHECKS = ["raftq.W001"]
RAFTQ_WORKER = "shop.tasks.worker"
