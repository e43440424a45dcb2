"""An old version of an optional library affects only the programs that use it with raftq."""

import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from types import ModuleType

import pytest

from raftq import outbox
from raftq.client.values.reading import reader, reader_with_paths


def test_pydantic_1_is_refused_only_for_its_own_types(monkeypatch):
    class Order:
        __get_validators__ = None

    monkeypatch.setitem(sys.modules, "pydantic", ModuleType("pydantic"))
    with pytest.raises(TypeError, match="upgrade to pydantic 2"):
        reader(list[Order])
    assert reader_with_paths(Path)("a") == Path("a")


def test_the_outbox_reaches_the_database_without_the_top_level_names_of_sqlalchemy_2(monkeypatch):
    monkeypatch.setitem(sys.modules, "sqlalchemy", ModuleType("sqlalchemy"))
    with closing(sqlite3.connect(":memory:")) as connection, pytest.raises(RuntimeError, match="table"):
        outbox.enqueue(connection, "jobs", 1)
