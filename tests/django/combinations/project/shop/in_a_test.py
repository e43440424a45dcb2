"""`manage.py test` fails if the worker leaves a connection, since PostgreSQL then refuses to drop the database."""

import asyncio

from django.db import connection
from django.test import TransactionTestCase

from shop.callers import call
from shop.tasks import COMBINATION, order_in_transaction, worker


class Jobs(TransactionTestCase):
    def setUp(self):
        self.set_autocommit(COMBINATION["autocommit"] == "autocommit")
        self.addCleanup(self.set_autocommit, True)

    def set_autocommit(self, is_on):
        connection.close()
        connection.settings_dict["AUTOCOMMIT"] = is_on

    def test_1_leaves_a_call_in_the_outbox(self):
        order_in_transaction("of an earlier test")

    def test_2_runs_only_its_own_calls(self):
        call("test")
        connection.close()  # a job drops all connections
        asyncio.run(worker.run(until_empty=True, processes=False))  # a process would not use the test's database
