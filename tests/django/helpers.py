"""Blocks and callers for the tests of transactions."""

from contextlib import contextmanager, suppress

from asgiref.sync import async_to_sync
from django.db import connection, transaction
from django.test import TestCase


def awaiting(method):
    async def call(*arguments, **options):
        return await method(*arguments, **options)

    return async_to_sync(call)


@contextmanager
def rolled_back(using=None):
    with suppress(KeyError), transaction.atomic(using):
        yield
        raise KeyError


@contextmanager
def in_a_test_case():
    blocks = TestCase._enter_atomics()
    try:
        yield
    finally:
        TestCase._rollback_atomics(blocks)


def outbox_rows():
    """Return the queue of each row."""
    rows = connection.cursor().execute("SELECT queue FROM raftq_outbox_messages ORDER BY number")
    return [queue for (queue,) in rows]
