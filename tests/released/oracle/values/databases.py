"""The databases of the samples that are rows."""

import django
import sqlalchemy
from django.conf import settings
from django.contrib.auth import get_user_model
from django.core.management import call_command
from sqlalchemy.orm import Session

from tests.released.oracle.values.common import A_TIME

settings.configure(
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "django.sqlite"}},
    USE_TZ=True,
)
django.setup()
call_command("migrate", verbosity=0)

User = get_user_model()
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
