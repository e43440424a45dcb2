"""`make lock`: write deploy/requirements.lock from the `server` extra of pyproject.toml, with uv.

Versions in the file stay unless pyproject.toml excludes them, or `--upgrade` is given.
"""

import argparse
import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
LOCK = ROOT / "deploy" / "requirements.lock"
#: The hashes are those of PyPI's files, also when a mirror delivers them.
INDEX = "https://pypi.org/simple"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.release.lock", description=__doc__)
    parser.add_argument("--upgrade", action="store_true")
    given = parser.parse_args()
    command = [
        sys.executable, "-m", "uv", "pip", "compile", "pyproject.toml", "--extra", "server", "--no-config",
        # For every system, and every Python that raftq supports: markers in the file tell them apart.
        "--universal", "--python-version", "3.14",
        "--generate-hashes", "--default-index", INDEX, "--no-emit-index-url", "--no-annotate",
        "--custom-compile-command", "make lock", "--output-file", str(LOCK.relative_to(ROOT)), "--quiet",
    ]  # fmt: skip
    environment = {name: value for name, value in os.environ.items() if not name.startswith("UV_")}
    subprocess.run([*command, *(["--upgrade"] if given.upgrade else [])], cwd=ROOT, env=environment, check=True)


if __name__ == "__main__":
    main()
