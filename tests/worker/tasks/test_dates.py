"""Subclasses of dates and times travel as their base classes, also while a test has frozen the time."""

import datetime as dt
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta

import freezegun
import pendulum
import pytest

from raftq import Worker
from raftq.testing import Recorder


@dataclass
class Reminder:
    at: datetime


def received(task, *arguments):
    with Recorder() as recorder:
        task.enqueue(*arguments)
    return [*recorder.calls(task)[0].arguments.values()]


def test_the_values_of_pendulum_arrive_as_their_base_classes():
    @Worker().task
    def remind(at: datetime, day: date, hour: time, pause: timedelta): ...

    at = pendulum.datetime(2026, 10, 25, 2, 30, tz="Europe/Berlin", fold=1)
    pause = pendulum.duration(weeks=1, hours=-3, microseconds=5)
    found = received(remind, at, at.date(), at.time(), pause)

    assert [*map(type, found)] == [datetime, date, time, timedelta]
    assert found[0].isoformat() == "2026-10-25T02:30:00+01:00"
    assert found[1:] == [date(2026, 10, 25), time(2, 30), timedelta(days=7, hours=-3, microseconds=5)]


@pytest.mark.slow  # freezegun searches all modules
def test_a_task_takes_datetimes_in_frozen_time_and_afterwards():
    @Worker().task
    def remind(at: datetime, day: dt.date | None, reminder: Reminder): ...

    with freezegun.freeze_time("2027-01-04", real_asyncio=True):
        now = datetime.now(UTC)
        assert received(remind, now, now.date(), Reminder(now)) == [now, now.date(), Reminder(now)]

    now = datetime.now(UTC)
    assert received(remind, now, None, Reminder(now)) == [now, None, Reminder(now)]


def test_nanoseconds_are_refused():
    class Precise(datetime):
        def __ne__(self, other):
            return True

    @Worker().task
    def remind(at: datetime): ...

    with pytest.raises(TypeError, match="more precise than a datetime"):
        remind.message(Precise(2027, 1, 4))


def test_an_annotation_that_could_not_be_used_is_tried_again(monkeypatch):
    @Worker().task
    def remind(at: dt.Later): ...

    with pytest.raises(TypeError, match="cannot be used"):
        remind.message(dt.timedelta(1))
    monkeypatch.setattr(dt, "Later", dt.timedelta, raising=False)
    assert remind.message(dt.timedelta(1)).body == {"at": "P1D"}
