"""The node and the databases that all scenarios share."""

import os
import secrets
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from raftq import Client, Unauthorized, outbox
from raftq.bench import temporary_postgres
from raftq.node.credentials import first_token
from raftq.node.local.polling import wait_until
from raftq.testing import Server
from tests.pairs.program import NEVER_SECONDS
from tests.support.aws import forget_accounts

#: The deadline of each wait. Only a failing scenario reaches it.
WAIT_SECONDS = float(os.environ.get("PAIRS_WAIT_SECONDS", "120"))


class Services(NamedTuple):
    url: str
    token: str
    folder: Path
    #: None: no scenario needs PostgreSQL.
    postgres_url: str | None


@contextmanager
def running(*, with_postgres: bool) -> Iterator[Services]:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftq-pairs-")))
        token, content = first_token.generate()
        (file := folder / "first-token").touch(0o600)
        file.write_bytes(content)
        (secret := folder / "secret").touch(0o600)  # the node derives AWS keys from it
        secret.write_text(secrets.token_hex(32))
        flags = "--tokens", f"--first-token-file={file}", f"--peer-secret-file={secret}", "--archive-seconds=1d"
        server = stack.enter_context(Server(*flags, f"--wait-seconds-max={NEVER_SECONDS}"))
        with Client(server.url, token=token) as client:
            wait_until(lambda: _is_authorized(client), WAIT_SECONDS, "the node accepts its first token")
        postgres_url = stack.enter_context(temporary_postgres.running()).url if with_postgres else None
        yield Services(server.url, token, folder, postgres_url)


def _is_authorized(client: Client) -> bool:
    try:
        client.queues()
    except Unauthorized:
        return False
    return True


@cache
def postgres_database(services: Services) -> str:
    """Return the URL of this process's own database, which has an outbox table."""
    import psycopg

    assert services.postgres_url is not None
    name = f"shop{os.getpid()}"
    with psycopg.connect(services.postgres_url, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    url = services.postgres_url.replace("/postgres?", f"/{name}?")
    with psycopg.connect(url) as connection:
        for statement in outbox.statements("postgresql"):
            connection.execute(statement)
    return url


@cache
def django_database(services: Services) -> str:
    """Set Django up in this process, and return the URL of its database."""
    from django.core.management import call_command

    from tests.pairs import django_project

    file = services.folder / f"django-{os.getpid()}.sqlite3"
    django_project.set_up(str(file))
    call_command("migrate", verbosity=0)
    return f"sqlite:///{file}"


@cache
def _aws_session() -> Any:
    import boto3

    forget_accounts()
    return boto3.Session(region_name="us-east-1")


def aws_client(service: str, url: str, keys: dict[str, str]) -> Any:
    from botocore.config import Config

    return _aws_session().client(
        service,
        endpoint_url=url,
        aws_access_key_id=keys["access_key_id"],
        aws_secret_access_key=keys["secret_access_key"],
        config=Config(read_timeout=WAIT_SECONDS),
    )
