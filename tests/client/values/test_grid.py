"""No value arrives changed without an error, apart from the cells of the grid that grid_wrong_cells.txt lists.

The manual names their causes under "What is not checked". That list may shrink, and must never grow.
"""

from collections import Counter
from pathlib import Path

import pytest

from tests.client.values.grid import OUTCOMES, ROADS, outcomes_on

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")]

WRONG = Path(__file__).with_name("grid_wrong_cells.txt").read_text().splitlines()
#: Road -> the number of its cells with each of OUTCOMES. So a right cell cannot become a refusal unnoticed.
COUNTS = {
    "argument": (118, 0, 704, 0, 1),
    "body": (247, 197, 378, 0, 1),
    "result": (228, 203, 0, 339, 53),
    "checkpoint": (246, 197, 8, 371, 1),
    "batch": (26, 218, 0, 24, 8),
    "chain": (490, 406, 0, 748, 2),
    "chain, kept result": (228, 203, 0, 374, 18),
    "chain to a handler": (245, 197, 8, 372, 1),
    "chain from a handler": (490, 406, 0, 748, 2),
    "chain to another Worker": (348, 306, 564, 293, 135),
}


@pytest.mark.parametrize("road", ROADS)
def test_only_the_listed_cells_arrive_wrong(road):
    outcomes = outcomes_on(road)

    wrong = {name for name, outcome in outcomes.items() if outcome == "wrong"}
    assert wrong == {name for name in WRONG if name.startswith(f"{road} | ")}
    counts = Counter(outcomes.values())
    assert tuple(counts[outcome] for outcome in OUTCOMES) == COUNTS[road]
