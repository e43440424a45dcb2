"""The generated table of commands in docs/reference/cli.md is up to date."""

from pathlib import Path

import pytest

from tools.command_table import MARK, PAGE, commands_table
from tools.docs_tables import replace_table

pytestmark = pytest.mark.generated


def test_the_table_of_commands_is_up_to_date() -> None:
    text = (Path(__file__).parents[2] / "docs" / PAGE).read_text(encoding="utf-8")
    assert text == replace_table(text, MARK, commands_table()), f"docs/{PAGE} is behind the code: make docs"
