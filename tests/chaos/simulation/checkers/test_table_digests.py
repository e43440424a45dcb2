"""Tables that differ between nodes or from the committed log, or contradict themselves."""

from typing import Any

import pytest

from raftq.chaos.simulation.checkers import table_digests
from raftq.chaos.simulation.checkers.table_digests import Digests, InMemoryReplica
from raftq.chaos.simulation.history import History, Violation
from raftq.chaos.simulation.reference import table_audit
from raftq.queues import keys, records
from raftq.queues.commands import Lease
from raftq.queues.invariants import InvariantBroken
from raftq.replication.raft.journal import NO_OP
from raftq.storage.digest import digest
from raftq.storage.environment import Environment
from raftq.storage.memory_transaction import MemoryTxn
from tests.chaos.simulation.fakes import FakeNode, entry, put
from tests.queues.conftest import Driver
from tests.storage.data_folders import save

pytestmark = pytest.mark.sweep

Q = "default/q"


def history(*given: bytes) -> History:
    found = History()
    for index, command in enumerate(given, 2):
        found.commit(index, 1, command, "n1", 1)
    return found


LOG = (entry(put("a", count=3)), NO_OP, entry(Lease(Q, 2), lease_ms=5), b"\2members", entry(put("b"), lease_ms=9))


def replica(*given: bytes) -> InMemoryReplica:
    found = InMemoryReplica()
    for index, command in enumerate(given, 2):
        found.apply(index, 1, command)
    return found


def node_with(tables: MemoryTxn) -> FakeNode:
    node = FakeNode("n1")
    node.txn, node.applied_index = tables, 6
    return node


def test_equal_tables_at_rest() -> None:
    digests = Digests()
    for index in (4, 6):
        for name in ("n1", "n2"):
            digests.record(name, index, table_digests.digest(replica(*LOG[: index - 1]).tables))
    table_digests.check_final_tables(history(*LOG), digests, [node_with(replica(*LOG).tables)])


def test_the_digest_is_the_one_that_nodes_take(tmp_path: Any) -> None:
    found = replica(*LOG)
    environment = Environment(tmp_path, map_bytes=1 << 24)
    save(environment, found.tables.values.items(), applied=6)
    assert digest(environment) == (6, table_digests.digest(found.tables))
    environment.close()


def test_two_digests_of_one_index() -> None:
    digests = Digests()
    digests.record("n1", 4, "aa")
    digests.record("n2", 5, "bb")
    with pytest.raises(Violation, match="equal digests: at index 4 the digest of n2 is bb, that of n1 is aa"):
        digests.record("n2", 4, "bb")


def test_a_digest_that_all_nodes_agree_on_and_the_log_does_not_give() -> None:
    digests = Digests()
    digests.record("n1", 4, table_digests.digest(replica(*LOG[:1]).tables))
    with pytest.raises(Violation, match="equal digests: at index 4 the digest of the canonical log"):
        table_digests.check_final_tables(history(*LOG), digests, [])


def test_a_message_with_two_holders() -> None:
    tables = replica(*LOG).tables
    [(key, value)] = [(key, value) for key, value in tables.values.items() if key[:1] == keys.LEASE]
    twin = keys.lease(keys.queue_of(key), 99)
    tables.put(twin, value)
    [moment] = [key for key in tables.values if key[:1] == keys.DEADLINE]
    tables.put(moment.replace(key, twin), b"")
    with pytest.raises(Violation, match=r"one holder a message: tables of n1: .* holders in default/q"):
        table_digests.check_final_tables(history(*LOG), Digests(), [node_with(tables)])


def test_two_nodes_with_different_tables() -> None:
    one, two = node_with(replica(*LOG).tables), node_with(replica(*LOG[:2]).tables)
    two.id = "n2"
    with pytest.raises(Violation, match="equal digests: at index 6 the digest of n2"):
        table_digests.check_final_tables(history(*LOG), Digests(), [one, two])


def test_a_message_without_a_holder() -> None:
    driver = Driver()
    driver.enqueue(b"a", b"b")
    driver.settle(driver.lease(1), 0)
    driver.lease(1)
    driver.txn.delete(driver.keys(keys.LEASE)[-1])
    with pytest.raises(InvariantBroken):
        table_audit.check(driver.txn)


@pytest.mark.parametrize(("version", "message"), [(None, "sums of the counts"), (1, "bytes")])
def test_a_wrong_counter(version: int | None, message: str) -> None:
    driver = Driver(version)
    driver.enqueue(b"a")
    key = driver.keys(keys.QUEUE)[0]
    record = records.decode_queue(driver.txn.values[key])
    record.bytes += 1
    driver.txn.values[key] = records.encode(record)
    with pytest.raises(InvariantBroken, match=message):
        table_audit.check(driver.txn)
