"""The databases of the samples that are rows."""

from pathlib import Path

import django
import sqlalchemy
from django.conf import settings
from django.contrib.auth import get_user_model
from django.core.management import call_command
from sqlalchemy.orm import Session

from tests.released.oracle.values.common import A_TIME

_DATABASE = Path("django.sqlite")

settings.configure(
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": _DATABASE}},
    USE_TZ=True,
)
django.setup()
User = get_user_model()

if not _DATABASE.exists():  # a worker's process finds the database of its producer
    call_command("migrate", verbosity=0)
    User.objects.create(username="a", date_joined=A_TIME).groups.create(name="g")


def committed(row, *, refresh):
    """Each row gets a database of its own, so that its id does not depend on the order of the jobs."""
    engine = sqlalchemy.create_engine("sqlite://")
    type(row).metadata.create_all(engine)
    with Session(engine) as session:
        session.add(row)
        session.commit()
        if refresh:
            session.refresh(row)

    engine.dispose()
    return row
