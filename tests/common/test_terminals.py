"""Variables that turn colors on and off."""

import io

import pytest

from raftq.common import terminals

NAMES = ("NO_COLOR", "FORCE_COLOR", "CLICOLOR_FORCE", "CLICOLOR", "TERM")


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(
    ("variables", "on_terminal", "in_file"),
    [
        ("", True, False),
        ("TERM=xterm CLICOLOR=1", True, False),
        ("NO_COLOR= FORCE_COLOR= CLICOLOR_FORCE=0", True, False),
        ("NO_COLOR=1", False, False),
        ("NO_COLOR=1 FORCE_COLOR=1", False, False),
        ("CLICOLOR=0", False, False),
        ("TERM=dumb", False, False),
        ("FORCE_COLOR=1", True, True),
        ("CLICOLOR_FORCE=1 CLICOLOR=0", True, True),
        ("TERM=dumb FORCE_COLOR=1", True, True),
    ],
)
def test_colors_follow_the_variables_that_other_programs_know(
    monkeypatch: pytest.MonkeyPatch, variables: str, on_terminal: bool, in_file: bool
) -> None:
    for name in NAMES:
        monkeypatch.delenv(name, raising=False)
    for variable in variables.split():
        monkeypatch.setenv(*variable.split("="))
    assert (terminals.is_colored(Terminal()), terminals.is_colored(io.StringIO())) == (on_terminal, in_file)
    assert terminals.can_redraw(Terminal()) is ("TERM=dumb" not in variables)
    assert not terminals.can_redraw(io.StringIO())
