"""Runs the programs with one version of raftq, in processes of their own."""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from raftq.common import defects

ROOT = Path(__file__).parents[3]

#: Each group of modules runs in one process. The worker acts differently once Django is set up, and pytest's fixture
#: changes all clients of its process.
SHARE = (
    (
        "programs.commands",  # first, since some commands report on the whole node
        "values.plain",
        "values.models",
        "programs.bulk_handler",
        "programs.consumer",
        "programs.deployment",
        "programs.producer",
        "programs.retries",
        "programs.stop",
        "programs.workflow",
    ),
    ("values.orms",),
    ("programs.fixture",),
)
#: These groups need the libraries of requirements.txt.
HEAVY = (("values.services",), ("values.orm_schemas",), ("values.numeric",))
VALUE_MODULES = [module for group in HEAVY + SHARE for module in group if module.startswith("values.")]


def environment(source):
    """Return the variables of a process that imports the raftq in `source`."""
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("RAFTQ_", "PYTEST_"))}
    environ |= {
        "ORACLE_SOURCE": str(source),
        "PYTHONPATH": f"{source / 'src'}{os.pathsep}{ROOT}",
        "PYTHONHASHSEED": "0",
        "PYTHONDONTWRITEBYTECODE": "",
    }
    if source != ROOT:  # a released defect must not fail the test of its cure
        environ.pop(defects.VARIABLE, None)
    return environ


def observe(source, modules, *, pattern="", python=sys.executable):
    """Return the observation of each program of the modules whose subject matches, with the raftq in `source`."""
    return _run(python, "observe", [pattern, *modules], environment(source))


def observe_apart(producer, worker, module, *flags, pattern="", python=sys.executable):
    """Return the observation of each matching value of the module, with these sources of producer and worker."""
    environ = environment(producer) | {"ORACLE_MODULES": module, "ORACLE_PATTERN": pattern}
    return _run(python, "observe_apart", [worker, *flags], environ)


def _run(python, module, arguments, environ):
    with tempfile.TemporaryDirectory() as folder:
        output = Path(folder, "observations.json")
        command = [python, "-P", "-m", f"tests.released.oracle.{module}", output, *arguments]
        ended = subprocess.run(
            command, env=environ, cwd=folder, capture_output=True, text=True, timeout=1500, check=False
        )
        source = environ["ORACLE_SOURCE"]
        assert ended.returncode == 0, f"{module} {arguments} has failed with {source}:\n{ended.stdout}{ended.stderr}"
        return json.loads(output.read_text())
