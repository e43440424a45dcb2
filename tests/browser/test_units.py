"""The dashboard reads durations, sizes and numbers as the command does."""

from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from raftq.common import units

pytestmark = pytest.mark.browser

#: Text that people write, and near misses.
EXAMPLES = [
    *("7d", "7 days", "1h30", "1h 30m", "5m30", "1.5h", "90", "0.1", "500ms", "2W", "1M", "1:30", "1,5", "1,5h", "3mo"),
    *("10MB", "10 mb", "10MiB", "10M", "4.1MB", "1.5KiB", "1.5", "1.000MB", "1.000", "1,000", "1 000", "1'000"),
    *("1e3", "1_000", "+5", ".5", "5.", "-1", "0x10", "nan", "inf", "Infinity", "1e30", "ten", "7d!", " 7d ", "7dd"),
]
PIECES = [*"0123456789" * 2, "000", "30", *"..,_ :+", "e", *"smhdwMKGbB", "ms", "min", "days", "MB", "KiB", "x"]
SAFE_INTEGER_MAX = 2**53 - 1

PARSE = """async ([parser, texts]) => {
  const units = await import(new URL("dashboard/units.js", document.baseURI));
  return texts.map((text) => { try { return units[parser](text); } catch (error) { return error.message; } });
}"""


def generated_texts() -> list[str]:
    random = Random(222)
    return ["".join(random.choices(PIECES, k=random.randint(1, 5))) for _ in range(5000)]


def of_the_command(parse: Callable[[str], float], text: str) -> float | None:
    try:
        return parse(text)
    except ValueError:
        return None


@pytest.mark.parametrize("parser", ["seconds", "size", "integer", "number"])
def test_the_page_saves_the_amount_that_the_command_would(page: Any, url: str, parser: str) -> None:
    texts = EXAMPLES + generated_texts()
    page.goto(url)
    results = page.evaluate(PARSE, [parser, texts])

    accepted = 0
    for text, result in zip(texts, results, strict=True):
        expected = of_the_command(getattr(units, parser), text)
        if not isinstance(result, str):
            assert result == expected, text
            accepted += 1
        elif expected is not None:
            # The page refuses what it cannot send exactly, and an `s` after a number that has no unit.
            has_stray_unit = parser in ("integer", "number") and "s" in text
            is_extreme = expected > SAFE_INTEGER_MAX or (expected == 0 and "e" in text)
            assert has_stray_unit or is_extreme, (text, result)
    assert accepted > 500


def test_an_amount_that_the_page_has_written_is_read_back_unchanged(page: Any, url: str) -> None:
    random = Random(222)
    amounts = [random.randrange(1000) * random.choice((1, 1000, 1024, 60_000, 10**6, 2**30)) for _ in range(1000)]
    script = """async (amounts) => {
      const { DURATION, SIZE, INTEGER, NUMBER } = await import(new URL("dashboard/typed_fields.js", document.baseURI));
      const again = (kind, value) => kind.parse(kind.write(value));
      return amounts.map((n) =>
        [again(DURATION, n / 1000), again(NUMBER, n / 1000), again(SIZE, n), again(INTEGER, n)]);
    }"""
    page.goto(url)
    assert page.evaluate(script, amounts) == [[amount / 1000, amount / 1000, amount, amount] for amount in amounts]
