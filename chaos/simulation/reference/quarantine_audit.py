"""Checks the tables of the quarantine, and undoes the parking of timers for the other audits."""

from raftq.queues import keys
from raftq.queues.features.quarantine.parked_timers import PARKED, RESTORE, decode_parked, decode_restore
from raftq.queues.features.quarantine.quarantines import QUARANTINE, decode_quarantine
from raftq.queues.invariants import raise_invariant_broken
from raftq.replication.state_machine import Tables
from raftq.storage.memory_transaction import MemoryTxn

_AFTER_ALL = b"\xff" * 32


def without_parking(txn: Tables) -> Tables:
    """Return the tables as they would be if no timer had been parked. Raises InvariantBroken if a parked timer would
    never be restored.
    """
    owners = {decode_quarantine(value).owner for _, value in txn.scan(QUARANTINE, QUARANTINE + _AFTER_ALL)}
    parked = [(key, decode_parked(value)) for key, value in txn.scan(PARKED, PARKED + _AFTER_ALL)]
    restore = None if (stored := txn.get(RESTORE)) is None else decode_restore(stored)
    if not parked and restore is None:
        return txn
    copy = MemoryTxn()
    for key, value in txn.scan(b"\0", _AFTER_ALL):
        copy.put(key, value)
    for key, record in parked:
        if record.owner not in owners and (restore is None or key < restore.cursor):
            raise_invariant_broken(f"timer {key.hex()} is parked for {record.owner}, which is not quarantined")
        copy.put(key[1:], record.value)
    if restore is not None:
        timer = keys.timer_key(keys.WALL_TIMER, restore.due_ms, RESTORE)
        if copy.get(timer) is None:
            raise_invariant_broken("the scan that restores parked timers has no timer")
        copy.delete(timer)
    return copy
