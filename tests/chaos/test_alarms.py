"""The search for alarms in the logs of nodes."""

from pathlib import Path

import pytest

from raftq.chaos.alarms import MESSAGES, find_alarms

pytestmark = pytest.mark.sweep

ROOT = Path(__file__).parents[2]


def test_the_first_line_of_each_unexpected_alarm_is_found_also_before_a_restart() -> None:
    log = b'event=started\nevent="entries voided" first=7\nevent="entries voided" first=9\nevent=started\nn1 is damaged'
    void = 'false alarm (void): event="entries voided" first=7'
    assert find_alarms(log) == [void, "false alarm (damage): n1 is damaged"]
    assert find_alarms(log, ["damage"]) == [void]
    assert not find_alarms(b'event="verification of the data: passed"\nevent="verification of the data: unfinished"')


def test_nodes_still_log_the_messages_that_are_searched() -> None:
    files = [file for folder in ("node", "replication", "storage") for file in (ROOT / folder).rglob("*.py")]
    source = "".join(file.read_text() for file in files).replace("{last.result}", "failed")
    assert [message for messages in MESSAGES.values() for message in messages if message not in source] == []
