"""Finds the writes of a call in a Django transaction that was open before the call, and may still be rolled back."""

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from raftq.worker.enqueuing import django_commits, django_threads

#: Matches the first keyword of a statement, after its comments and parentheses.
_KEYWORD = re.compile(r"(?:[\s(]|--[^\n]*|/\*.*?\*/)*+(\w+)", re.DOTALL)
_READING_KEYWORDS = frozenset({"SELECT", "SAVEPOINT", "RELEASE", "ROLLBACK", "SET", "SHOW", "LOCK"})
_ROW_LOCK = re.compile(r"\bFOR\s+(?:NO\s+KEY\s+)?UPDATE\b", re.IGNORECASE)
_WRITING_CLAUSE = re.compile(r"\b(?:INSERT|UPDATE|DELETE|MERGE|INTO)\b", re.IGNORECASE)


@contextmanager
def uncommitted_writes() -> Iterator[list[Any]]:
    """Yield a list that finally has the connections of such writes.

    A new callback of `on_commit`, such as a signal, counts as a write, since a rollback drops it too.
    """
    blocks = _blocks_that_commit()
    callback_counts = [django_commits.callback_count(each) for each in blocks]
    written: list[Any] = []

    def watch(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
        result = execute(sql, params, many, context)
        if context["connection"] not in written and may_write(_text_of(sql, context["cursor"])):
            written.append(context["connection"])
        return result

    with ExitStack() as stack:
        for connection in blocks:
            stack.enter_context(connection.execute_wrapper(watch))
        yield written

    for connection, count in zip(blocks, callback_counts, strict=True):
        if connection not in written and django_commits.callback_count(connection) > count:
            written.append(connection)


def _blocks_that_commit() -> list[Any]:
    blocks = django_threads.own_blocks(django_threads.open_transactions())
    return [each for each in blocks if not django_commits.is_within_test_case(each)]


def _text_of(sql: Any, cursor: Any) -> str:
    if hasattr(sql, "as_string"):  # composed with `psycopg.sql`
        return str(sql.as_string(cursor.cursor))
    return sql.decode(errors="replace") if isinstance(sql, bytes) else str(sql)


def may_write(sql: str) -> bool:
    found = _KEYWORD.match(sql)
    keyword = "" if found is None else found[1].upper()
    if keyword == "WITH":
        return _WRITING_CLAUSE.search(_ROW_LOCK.sub("", sql)) is not None
    return keyword not in _READING_KEYWORDS
