"""The exit codes after which a supervisor restarts the node."""

import pytest

from raftq.node.exit_codes import Exit, meaning, needs_operator


@pytest.mark.parametrize("code", [Exit.UNEXPECTED, Exit.COMMIT_FAILED, Exit.NO_MEMORY, -9, 130, 143])
def test_exit_codes_after_which_a_restart_helps(code: int) -> None:
    assert not needs_operator(code)


@pytest.mark.parametrize(
    "code",
    [
        Exit.USAGE,
        Exit.CONFIG,
        Exit.PORT_TAKEN,
        Exit.DISK_FULL,
        Exit.DAMAGED,
        Exit.FOREIGN_DATA,
        Exit.FOLDER_IN_USE,
        Exit.FENCED,
    ],
)
def test_exit_codes_that_need_a_person(code: int) -> None:
    assert needs_operator(code)


def test_every_code_has_a_meaning_of_its_own() -> None:
    assert len({meaning(code) for code in Exit}) == len(Exit)
    assert meaning(143) == "not one of raftq"
