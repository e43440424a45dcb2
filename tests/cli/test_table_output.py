import pytest

from raftq.cli.common.table_output import Table, format_rows, format_seconds

ROWS = [("queue", "ready"), ("a-long-name-of-a-queue", "1,000"), ("b", "-")]


def test_numbers_are_aligned_to_the_right() -> None:
    assert format_rows(ROWS, head=True, width=None)[1:] == [
        "a-long-name-of-a-queue  1,000",
        "b                           -",
    ]
    assert format_rows(ROWS[1:], head=False, width=None)[1] == "b                       -"


def test_a_table_in_parts_has_one_head_and_growing_columns(capsys: pytest.CaptureFixture[str]) -> None:
    table = Table(ROWS[0])
    table.add([("b", "1")])
    table.add([("a-long-name", "1,000")])
    table.add([("c", "2")])
    assert capsys.readouterr().out.splitlines() == [
        "queue  ready",
        "b          1",
        "a-long-name  1,000",
        "c                2",
    ]


@pytest.mark.parametrize("width", [29, 20, 15])
def test_a_table_fits_the_terminal(width: int) -> None:
    found = format_rows(ROWS, head=True, width=width)
    assert max(map(len, found)) <= width
    assert found[1].endswith("  1,000")
    assert ("…" in found[1]) == (width < 29)


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(None, "-"), (0.04, "0.0 s"), (9.94, "9.9 s"), (119, "119 s"), (121, "2 m"), (7300, "2 h"), (1e6, "12 d")],
)
def test_an_age_is_short(seconds: float | None, text: str) -> None:
    assert format_seconds(seconds) == text
