"""`make run` on a machine whose Python is too old."""

import shutil
import subprocess
import sys

import pytest

from tests.release.lock import ROOT

#: Runs the code of `python -c CODE` as a Python 3.13 would.
OLD_PYTHON = f"""#!/bin/sh
exec "{sys.executable}" -I -S -c "import sys; sys.version_info = (3, 13, 5); $2"
"""


@pytest.mark.parametrize("arguments", [[], ["PYTHON=python3"]], ids=["found", "named"])
def test_make_run_with_an_older_python_says_in_one_line_what_to_install(tmp_path, arguments):
    for name in "Makefile", "pyproject.toml", "setup.py":
        shutil.copy(ROOT / name, tmp_path)
    python = tmp_path / "bin/python3"
    python.parent.mkdir()
    python.write_text(OLD_PYTHON)
    python.chmod(0o755)

    command = [shutil.which("make"), "run", *arguments]
    done = subprocess.run(command, cwd=tmp_path, env={"PATH": str(python.parent)}, capture_output=True, text=True)

    [line] = (done.stdout + done.stderr).splitlines()
    assert done.returncode != 0
    assert "raftq needs Python 3.14 or newer" in line
    assert "uv python install 3.15" in line
    assert not (tmp_path / ".venv").exists()
