"""`make test SUITE=neighbours`: raftq's bounds hold back no package that users often install beside it.

Each neighbour is resolved alone, and then with the wheel and its extras for users. Nothing is installed.
"""

import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

from packaging.version import Version

from tests.release.build import build

NEIGHBOURS = (
    "aiobotocore",
    "apache-airflow",
    "dbt-core",
    "gradio",
    "litellm",
    "ray",
    "snowflake-connector-python",
    "streamlit",
    "uvicorn[standard]",
    "vllm",
)
PYTHONS = ("3.14", "3.15")
#: Without `celery`, since Celery has caps of its own.
EXTRAS = "server,reload,postgresql"
#: No other package is built, since a build runs its code, and can take minutes.
SOURCE_ONLY = "openapi-ui-bundles,pysyncobj"


class NoSolution(Exception):
    """The requirements conflict. The text is uv's explanation."""


def resolve(python: str, *requirements: str) -> dict[str, Version]:
    """Return the version of each package that uv would install. Raises NoSolution."""
    command = [sys.executable, "-m", "uv", "pip", "compile", "-", "--python-version", python]
    command += ["--quiet", "--no-annotate", "--no-header", "--only-binary", ":all:", "--no-binary", SOURCE_ONLY]
    ended = subprocess.run(command, input="\n".join(requirements), capture_output=True, text=True, check=False)
    if "No solution found" in ended.stderr:
        raise NoSolution(ended.stderr)
    if ended.returncode:
        sys.exit(ended.stderr)  # an index that cannot be reached must not look like a neighbour without a solution

    pins = (line.partition("==") for line in ended.stdout.splitlines())
    return {name: Version(version) for name, _, version in pins if version}


def downgrades(alone: Mapping[str, Version], together: Mapping[str, Version]) -> list[str]:
    lowered = [name for name in alone if name in together and together[name] < alone[name]]
    return [f"{name} falls from {alone[name]} to {together[name]}" for name in lowered]


def fits(neighbour: str, raftq: str, python: str) -> bool:
    """Print whether the neighbour keeps its versions beside raftq. Return False for a conflict."""
    subject = f"{neighbour} on Python {python}"
    try:
        alone = resolve(python, neighbour)
    except NoSolution:
        print(f"{subject}: skipped, since it has no solution alone")
        return True

    try:
        conflicts = downgrades(alone, resolve(python, neighbour, raftq))
    except NoSolution as error:
        conflicts = [str(error)]
    print(f"{subject}: {', '.join(conflicts) or 'fits'}")
    return not conflicts


def main() -> int:
    with tempfile.TemporaryDirectory() as folder:
        raftq = f"raftq[{EXTRAS}] @ {build(Path(folder)).as_uri()}"
        results = [fits(neighbour, raftq, python) for neighbour in NEIGHBOURS for python in PYTHONS]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
