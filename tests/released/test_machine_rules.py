"""Released machine versions are frozen: nothing in them changes, and nothing is added to them."""

import re
from pathlib import Path

import pytest

import raftq
from raftq.queues import versions
from tests.released import machine_rules
from tests.released.upgrade_helpers import RELEASES

ROOT = Path(__file__).parents[2]
RELEASED = set(Path(__file__).with_name("machine_rules.txt").read_text().splitlines())
NEWEST_RELEASED = max(versions.RELEASES.values())


def sources() -> dict[str, str]:
    files = [file for folder in ("src/raftq/queues", "api", "node") for file in (ROOT / folder).rglob("*.py")]
    return {file.relative_to(ROOT).as_posix(): file.read_text() for file in files if file.name != "versions.py"}


def test_released_rules_commands_records_and_replies_have_not_changed() -> None:
    assert sorted(RELEASED - {*machine_rules.lines()}) == []


def test_nothing_is_added_to_a_released_version() -> None:
    frozen = {line for line, version in machine_rules.with_versions().items() if version <= NEWEST_RELEASED}
    assert sorted(frozen - RELEASED) == [], (
        f"give it a rule with version {NEWEST_RELEASED + 1} in src/raftq/queues/versions.py"
    )


def test_all_changes_until_the_next_release_share_one_version() -> None:
    assert max(machine_rules.with_versions().values()) == versions.VERSION_MAX, "set VERSION_MAX to the newest rule"
    assert versions.VERSION_MAX in (NEWEST_RELEASED, NEWEST_RELEASED + 1)


def test_the_table_has_every_release_with_its_recorded_version() -> None:
    assert versions.RELEASES.keys() == RELEASES.keys()
    assert raftq.__version__ not in versions.RELEASES
    assert max(int(line.split()[-1]) for line in RELEASED if line.startswith("rule ")) == NEWEST_RELEASED


def test_the_floor_is_the_machine_version_of_the_previous_release() -> None:
    assert versions.VERSION_MIN == NEWEST_RELEASED


@pytest.mark.sweep
def test_every_rule_of_the_next_release_is_used() -> None:
    """A released rule that only the API has asked for stays in the table, as a record of its version."""
    used = {name for text in sources().values() for name in re.findall(r"\bversions\.([A-Z_]+)", text)}
    new = {name for name, version in machine_rules.RULES.items() if version > NEWEST_RELEASED}
    assert new - used == set()


@pytest.mark.sweep
def test_no_machine_version_is_written_outside_the_table() -> None:
    """Version 1 has no rules: everything that names no version belongs to it."""
    number = r"(?:[2-9]|[1-9]\d)\b"
    pattern = rf"(?:\bsince|VERSION)(?:: \S+)? ?= ?{number}|\bversion (?:[<>]=?|[=!]=) {number}|_version\(ctx, {number}"
    assert {name: found for name, text in sources().items() if (found := re.findall(pattern, text))} == {}
