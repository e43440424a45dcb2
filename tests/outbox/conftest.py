from tests.outbox.helpers import client, db, file, relay  # noqa: F401 - fixtures
