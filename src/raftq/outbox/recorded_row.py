"""`RecordedRow`: tells a `Recorder` whether a row that Django has inserted into the outbox was rolled back."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

from raftq.outbox.schema import TABLE
from raftq.worker.threads.django_connections import has_aborted_transaction, has_begun_transaction


class RecordedRow:
    """Under a recorder, no relay deletes a row, so only a rollback removes it.

    The queries go to the driver. They work in any thread, and a test that counts Django's queries does not see them.
    """

    def __init__(self, connection: Any, key: str) -> None:
        is_proxy = hasattr(connection, "_connections")  # `django.db.connection` stands for another one in each thread
        self._connection = connection._connections[connection._alias] if is_proxy else connection
        self._key = key

    def is_rolled_back(self) -> bool:
        connection = self._connection
        driver = connection.connection
        if connection.needs_rollback or has_aborted_transaction(connection):
            return True
        if driver is not None and (connection.autocommit or has_begun_transaction(connection)):
            return self._is_missing(driver)

        # A query would begin a transaction there, or the connection is closed. Django connects only outside a loop.
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(self._is_missing_for_others).result()

    def _is_missing_for_others(self) -> bool:
        with closing(self._connection.copy()) as connection:
            connection.ensure_connection()
            return self._is_missing(connection.connection)

    def _is_missing(self, driver: Any) -> bool:
        marker = "?" if self._connection.vendor == "sqlite" else "%s"
        with closing(driver.cursor()) as cursor:
            cursor.execute(f"SELECT 1 FROM {TABLE} WHERE id = {marker}", [self._key])
            return cursor.fetchone() is None
