"""The generated tables in docs/ are up to date."""

from pathlib import Path

import pytest

from tools.docs_tables import TABLES, render, replace_table

pytestmark = pytest.mark.generated

DOCS = Path(__file__).parents[2] / "docs"


@pytest.mark.parametrize(("name", "mark"), TABLES)
def test_a_table_is_up_to_date(name: str, mark: str) -> None:
    text = (DOCS / name).read_text(encoding="utf-8")
    assert text == replace_table(text, mark, render(DOCS, name, mark)), f"docs/{name} is behind the code: make docs"
