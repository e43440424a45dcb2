from random import Random

import pytest

from raftq.queues import commands
from raftq.queues.commands import TOO_EARLY, Attempt, CheckAttempts, DeleteQueue, Guarded
from raftq.queues.features import attempts
from raftq.queues.replicated_machine import QueueMachine
from raftq.queues.replies import AttemptsInvalid, AttemptsValid, QueueDeleted, Refused
from tests.queues.conftest import QUEUE


def deletes(driver, *guards):
    """Return whether a node that has just started applies a deletion that these attempts guard."""
    driver.enqueue(b"a")
    machine = driver.machine = QueueMachine(driver.txn)
    command, meta = commands.decode(commands.encode(Guarded(list(guards), DeleteQueue(QUEUE)))), driver.next_meta()
    reply = machine.apply(meta, command, asked=True)
    machine.end_entry(meta)
    assert type(reply) is (QueueDeleted if driver.info() is None else AttemptsInvalid)
    return driver.info() is None


@pytest.mark.machine_version(15)
def test_attempts_need_machine_version_16(driver):
    assert driver.do(CheckAttempts([Attempt(0, 1, 1)])) == Refused("conflict", TOO_EARLY)


def test_a_first_attempt_stores_nothing_so_its_id_can_be_used_again(driver):
    assert deletes(driver, Attempt(0, 1, 0))
    assert deletes(driver, Attempt(0, 1, 0))
    assert driver.keys(attempts.REVOCATION) == []


def test_a_repetition_revokes_the_earlier_attempts_of_its_own_id_for_any_length_of_time(driver):
    assert deletes(driver, Attempt(0, 1, 2))
    driver.wall_ms += 365 * 86_400_000
    driver.do(commands.Expire())
    assert [deletes(driver, Attempt(0, 1, number)) for number in range(3)] == [False, False, True]
    assert not deletes(driver, Attempt(0, 2, 0), Attempt(0, 1, 0))
    assert deletes(driver, Attempt(0, 2, 0))


def test_an_epoch_of_another_cluster_is_refused(driver):
    assert not deletes(driver, Attempt(1, 1, 0))


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(3))
def test_a_revoked_attempt_stays_invalid_when_its_record_is_dropped(driver, monkeypatch, seed):
    monkeypatch.setattr(attempts, "EPOCH_REVOCATIONS_MAX", 3)
    random, latest, revoked = Random(seed), {}, []
    for count in range(30):
        name = random.randrange(12)
        abandoned = latest.get(name, Attempt(count // 3, name, 0))
        latest[name] = Attempt(max(count // 3 - random.randrange(2), 0), name, abandoned.number + 1)
        assert driver.do(CheckAttempts([latest[name]])) == AttemptsValid()
        revoked.append(abandoned)
        assert len(driver.machine._state.component(attempts.Revocations).lowest) <= 6
        for reply in driver.together(*(CheckAttempts([attempt]) for attempt in revoked)):
            assert reply == AttemptsInvalid((count + 1) // 3)
        if random.random() < 0.3:
            assert not deletes(driver, random.choice(revoked))
    assert len(driver.keys(attempts.REVOCATION)) == 6
