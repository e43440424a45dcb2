"""Other versions of packages, for the programs that one test starts."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.network import host_network


def install_overlay(folder: Path, *requirements: str) -> dict[str, str]:
    """Return the variable with which a program prefers these packages to those of the environment."""
    uv = Path(sys.executable).with_name("uv")
    command = [uv, "pip", "install", "--quiet", "--python", sys.executable, "--target", folder]
    with host_network():
        subprocess.run([*command, *requirements], check=True)
    return {"PYTHONPATH": os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))}
