"""How durations, sizes and switches may be written."""

import pytest

from raftq.common import units


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("30s", 30),
        ("5m", 300),
        ("12h", 43_200),
        ("7d", 604_800),
        ("2w", 1_209_600),
        ("250ms", 0.25),
        ("1100ms", 1.1),
        ("0.07s", 0.07),
        ("1h30m", 5400),
        ("1h 30m", 5400),
        ("1h30", 5400),
        ("1d 5H 30", 106_200),
        ("5m30", 330),
        ("5\N{NO-BREAK SPACE}m", 300),
        ("12.3450", 12.345),
        ("0.250", 0.25),
        ("1234.567", 1234.567),
        (12.345, 12.345),
        (" 5 min ", 300),
        ("90 Seconds", 90),
        ("30D", 2_592_000),
        ("30", 30),
        ("1.5", 1.5),
        ("1e3", 1000),
        ("1_000", 1000),
        (2.5, 2.5),
        (0, 0),
    ],
)
def test_a_duration_has_units_and_a_plain_number_counts_seconds(text, seconds):
    assert units.seconds(text) == seconds


def test_a_plain_number_counts_in_the_unit_of_its_setting():
    assert units.seconds("40", "ms") == 0.04
    assert units.seconds(40, "ms") == 0.04
    assert units.seconds("2s", "ms") == 2


@pytest.mark.sweep
@pytest.mark.parametrize(
    "text",
    [
        "",
        "s",
        "5x",
        "5M",
        "1h3",
        "1h70",
        "5M30",
        "-5",
        "-5s",
        "nan",
        "inf",
        "1e999999999",
        "1.s",
        "5 m x",
        "PT5M",
        True,
        "∞",
    ],
)
def test_what_is_not_a_duration_is_refused_with_the_value_and_the_forms(text):
    with pytest.raises(ValueError, match="is not a duration") as caught:
        units.seconds(text)
    assert str(caught.value) == f"{text!r} is not a duration: write 30s, 5m, 12h or 7d, or a number of seconds"


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("16MB", 16_000_000),
        ("16MiB", 16 << 20),
        ("16 mib", 16 << 20),
        ("16Mi", 16 << 20),
        ("16M", 16 << 20),
        ("16 k", 16 << 10),
        ("1G500M", (1 << 30) + (500 << 20)),
        ("10\N{NARROW NO-BREAK SPACE}MB", 10_000_000),
        ("64kB", 64_000),
        ("1.5GiB", 3 << 29),
        ("2TB", 2 * 10**12),
        ("3B", 3),
        ("1024", 1024),
        (1024, 1024),
        ("9007199254740993", 9_007_199_254_740_993),
    ],
)
def test_a_size_counts_in_thousands_or_in_1024s_as_its_unit_says(text, count):
    assert units.size(text) == count


@pytest.mark.parametrize("text", ["", "16X", "16ms", "64ks", "-1", "0.250", "1.5B", "16 megs", "1e30", "9" * 99, True])
def test_what_is_not_a_size_is_refused_with_the_forms(text):
    with pytest.raises(ValueError, match="is not a size: write 16MB, 16MiB or a whole number of bytes"):
        units.size(text)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("text", "forms"),
    [
        ("1.000", "1000 or 1"),
        ("1,000", "1000 or 1"),
        ("86.400", "86400 or 86.4"),
        ("12.345", "12345 or 12.3450"),
    ],
)
@pytest.mark.parametrize("read", [units.size, units.number, units.integer])
def test_a_separator_of_thousands_or_of_decimals_is_refused_with_both_forms(read, text, forms):
    with pytest.raises(units.Ambiguous) as caught:
        read(text)
    assert str(caught.value) == f"{text!r} is ambiguous: write {forms}"


def test_durations_and_sizes_with_a_unit_may_have_three_decimals():
    """Programs write them so."""
    assert units.seconds("1.500") == 1.5
    assert units.seconds("1h 1.500s") == 3601.5
    assert units.size("1.500 MB") == 1_500_000
    with pytest.raises(units.Ambiguous, match=r"write 1500s or 1\.5s"):
        units.seconds("1,500s")


@pytest.mark.sweep
@pytest.mark.parametrize("text", ["1 000", "1.000.000", "1,000,000", "1'000", "1,5", "1 000 kB", "1,5h"])
@pytest.mark.parametrize("read", [units.seconds, units.size, units.number, units.integer])
def test_any_other_separator_is_refused_with_the_right_one(read, text):
    with pytest.raises(ValueError, match="write a point before decimals and nothing between thousands"):
        read(text)


def test_minutes_with_a_colon_may_be_hours():
    with pytest.raises(units.Ambiguous, match="'1:30' is ambiguous: write 1h30m or 1m30s"):
        units.seconds("1:30")


def test_a_number_may_have_decimals_unless_it_is_whole():
    assert (units.number("1.5"), units.integer("1e3"), units.integer(" 1000 ")) == (1.5, 1000, 1000)
    for text in ("1.5", "10k", "-1", "many"):
        with pytest.raises(ValueError, match="is not a whole number: write digits only, as 1000"):
            units.integer(text)


def test_a_switch_is_a_word_in_any_case_a_digit_or_a_truth_value():
    assert all(units.switch(text) for text in ("true", "True", "YES", "on", "1", "y", " yes ", 1, True))
    assert not any(units.switch(text) for text in ("false", "No", "OFF", "0", "n", 0, False))


@pytest.mark.parametrize("text", ["", "maybe", "2", "none"])
def test_what_is_not_a_switch_is_refused_with_the_forms(text):
    with pytest.raises(ValueError, match="is not a switch: write true or false, yes or no, on or off"):
        units.switch(text)
