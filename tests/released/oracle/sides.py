"""Runs the programs with one version of raftq, in processes of their own."""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from raftq.common import defects
from tests.released.upgrade_helpers import ROOT

#: Each group of modules runs in one process. The worker acts differently once Django is set up, and pytest's fixture
#: changes all clients of its process.
SHARE = (
    ("programs.fixture",),
    ("values.plain",),
    ("values.models",),
    ("values.orms",),
    (
        "programs.bulk_handler",
        "programs.consumer",
        "programs.deployment",
        "programs.producer",
        "programs.stop",
        "programs.workflow",
    ),
)
#: These groups need the libraries of requirements.txt.
HEAVY = (("values.services",), ("values.orm_schemas",), ("values.numeric",))


def observe(source, modules, *, pattern="", python=sys.executable):
    """Return the observation of each program of the modules whose subject matches, with the raftq in `source`."""
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("RAFTQ_", "PYTEST_"))}
    environ |= {
        "PYTHONPATH": f"{source / 'src'}{os.pathsep}{ROOT}",
        "PYTHONHASHSEED": "0",
        "PYTHONDONTWRITEBYTECODE": "",
    }
    if source != ROOT:  # a released defect must not fail the test of its cure
        environ.pop(defects.VARIABLE, None)

    with tempfile.TemporaryDirectory() as folder:
        output = Path(folder, "observations.json")
        command = [python, "-P", "-m", "tests.released.oracle.observe", output, source, pattern, *modules]
        ended = subprocess.run(
            command, env=environ, cwd=folder, capture_output=True, text=True, timeout=1500, check=False
        )
        assert ended.returncode == 0, f"a program has failed with {source}:\n{ended.stdout}{ended.stderr}"
        return json.loads(output.read_text())
