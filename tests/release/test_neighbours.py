"""The check of raftq's bounds notices a conflict, and the bound that Gradio needs stays."""

import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from tests.release import neighbours
from tests.release.lock import ROOT

ALONE = {"gradio": Version("6.1"), "tomlkit": Version("0.14")}


@pytest.mark.parametrize(
    ("alone", "together", "fits", "printed"),
    [
        (ALONE, ALONE | {"msgspec": Version("1")}, True, "fits"),
        (ALONE, {"gradio": Version("3.50"), "tomlkit": Version("0.15")}, False, "gradio falls from 6.1 to 3.50"),
        (ALONE, None, False, "uv's explanation"),
        (None, None, True, "skipped"),
    ],
)
def test_a_neighbour_fits_only_if_no_package_is_held_back(alone, together, fits, printed, monkeypatch, capsys):
    def resolve(python, *requirements):
        solution = together if "raftq" in requirements else alone
        if solution is None:
            raise neighbours.NoSolution("uv's explanation")
        return solution

    monkeypatch.setattr(neighbours, "resolve", resolve)
    assert neighbours.fits("gradio", "raftq", "3.15") is fits
    assert printed in capsys.readouterr().out


@pytest.mark.parametrize("version", ["0.12.0", "0.13.3", "0.14.0"])
def test_raftq_allows_each_tomlkit_that_a_release_of_gradio_requires(version):
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    [tomlkit] = [requirement for requirement in map(Requirement, dependencies) if requirement.name == "tomlkit"]
    assert version in tomlkit.specifier
