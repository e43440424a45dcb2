"""The check for a session that writes to two databases works with each name for SQLAlchemy's connections."""

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session, SessionTransaction

from raftq.outbox import sqlalchemy_sessions


@pytest.fixture
def session():
    """A session that has written to another database than its outbox's."""
    default = create_engine("sqlite://")
    sales = create_engine("sqlite://")
    with Session(default) as session:
        for statement in ("CREATE TABLE orders (number int)", "INSERT INTO orders VALUES (1)"):
            session.execute(text(statement), bind_arguments={"bind": sales})
        yield session
    default.dispose()
    sales.dispose()


@pytest.mark.parametrize("has_public_name", [True, False])
def test_a_session_that_writes_to_another_database_is_refused(session, has_public_name, monkeypatch):
    if not has_public_name:
        monkeypatch.delattr(SessionTransaction, "connections", raising=False)
    with pytest.raises(ValueError, match="one commit could fail"):
        sqlalchemy_sessions.outbox_connection(session)


def test_the_check_does_not_turn_itself_off_if_sqlalchemy_has_neither_name(session, monkeypatch):
    monkeypatch.setattr(session, "get_transaction", object)
    with pytest.raises(AttributeError):
        sqlalchemy_sessions._check_atomic(session, session.bind)


def test_the_refusal_shows_no_password_of_a_database(session):
    session.bind.url = session.bind.url.update_query_dict({"password": "SECRET"})
    with pytest.raises(ValueError, match=r"has the outbox in sqlite:.*password=\*\*\*, so one commit"):
        sqlalchemy_sessions.outbox_connection(session)
