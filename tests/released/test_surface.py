"""Released names, parameters, routes, fields, commands, options, settings, exit codes and metrics still exist."""

from pathlib import Path

from tests.released.surface import surface


def test_everything_released_still_exists() -> None:
    released = (Path(__file__).parent / "surface.txt").read_text().splitlines()
    assert sorted({*released} - {*surface()}) == []
