import os
from pathlib import Path

from psycopg.conninfo import conninfo_to_dict

FILES = Path(os.environ.get("SHOP", "shop-files"))
FILES.mkdir(parents=True, exist_ok=True)


#: URL of the database: PostgreSQL, or a SQLite file.
DATABASE_URL = os.environ.get("DATABASE_URL", f"sqlite:///{FILES / 'shop.db'}")


def database() -> dict[str, object]:
    if DATABASE_URL.startswith("sqlite:"):
        # SQLite's default mode fails with "database is locked" when two transactions read and then write.
        options = {"transaction_mode": "IMMEDIATE", "timeout": 30}
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": FILES / "shop.db", "OPTIONS": options}
    given = conninfo_to_dict(DATABASE_URL)
    names = {"NAME": "dbname", "USER": "user", "PASSWORD": "password", "HOST": "host", "PORT": "port"}
    return {"ENGINE": "django.db.backends.postgresql", **{name: given.get(of, "") for name, of in names.items()}}


SECRET_KEY = os.environ.get("DJANGO_SECRET_KEY", "of an example")
DEBUG = True
INSTALLED_APPS = ["raftq.django", "examples.shop"]
RAFTQ_WORKER = "examples.shop.worker.worker"
TASKS = {"default": {"BACKEND": "raftq.django.RaftqBackend"}}
ROOT_URLCONF = "examples.shop.urls"
DATABASES = {"default": database()}
TIME_ZONE = "UTC"
USE_TZ = True
MEDIA_URL = "files/"
MEDIA_ROOT = FILES / "media"
MAILERS = {
    "default": {
        "BACKEND": "django.core.mail.backends.filebased.EmailBackend",
        "OPTIONS": {"file_path": FILES / "mails"},
    }
}
PARTNER_URL = os.environ.get("PARTNER_URL", "http://127.0.0.1:8090")
