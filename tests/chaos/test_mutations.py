"""Every deliberate bug still fits the source that it changes."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.chaos.mutations import MUTATIONS, Mutation

SOURCES = Path(__file__).parents[2] / "src" / "raftq"


@pytest.mark.parametrize("broken", MUTATIONS, ids=lambda broken: broken.name)
def test_each_piece_stands_there_once(broken: Mutation) -> None:
    for edit in broken.edits:
        source = SOURCES.joinpath(*edit.module.split(".")).with_suffix(".py").read_text(encoding="utf-8")
        assert source.count(edit.old) == 1, edit


@pytest.mark.extended
@pytest.mark.parametrize("broken", MUTATIONS, ids=lambda broken: broken.name)
def test_a_process_runs_the_changed_source(broken: Mutation) -> None:
    modules = ", ".join(sorted({f"raftq.{edit.module}" for edit in broken.edits}))
    told = subprocess.run(
        [
            sys.executable,
            "-P",
            "-c",
            f"import sys, {modules}; print('raftq.chaos.simulation.import_hook' in sys.modules)",
        ],
        env=broken.environment(),
        capture_output=True,
        text=True,
        check=True,
    )
    assert told.stdout == "True\n"
