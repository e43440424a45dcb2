"""Fixtures for a relay between a SQLite database and a real node."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftq import Client, outbox
from raftq.outbox import table_discovery
from raftq.outbox.relay_thread import Relay
from raftq.testing import Server


@pytest.fixture
def client(raftq_server: Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    monkeypatch.setenv("RAFTQ_URL", raftq_server.url)
    with Client(raftq_server.url) as client:
        yield client


@pytest.fixture
def file(tmp_path: Path) -> Path:
    file = tmp_path / "größe 1.db"
    with closing(sqlite3.connect(file)) as db:
        for statement in outbox.statements("sqlite"):
            db.execute(statement)
    return file


@pytest.fixture
def db(file: Path) -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(file)) as db:
        yield db


@pytest.fixture
def relay(file: Path, client: Client) -> Iterator[Relay]:
    relay = Relay(table_discovery.open_outbox(f"sqlite:///{file}"), client)
    yield relay
    relay._outbox.close()


def bodies(client: Client, queue: str = "jobs") -> list[Any]:
    return [message.body for message in client.queue(queue).peek(limit=500).messages]


def rows(db: sqlite3.Connection) -> int:
    [(count,)] = db.execute("SELECT count(*) FROM raftq_outbox_messages")
    return int(count)
