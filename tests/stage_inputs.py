"""`python -m tests.stage_inputs NAME=TESTS ...` prints each stage's name with a hash of its inputs.

`.ci/run --continue` skips a stage that has passed with the same hash. The inputs are the installed packages, and all
files of the repository except the test files of other stages. TESTS selects the stage's own test files: it lists tiers
and folders, separated by commas.
"""

import hashlib
import subprocess
import sys
from collections.abc import Iterable, Mapping
from fnmatch import fnmatch
from pathlib import Path
from sysconfig import get_path

from tests.tiers import tiers_in


def repository_files() -> dict[str, bytes]:
    """Return the content of each file that git tracks or would track, by its name."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.split("\0")
    return {name: Path(name).read_bytes() for name in sorted(names) if Path(name).is_file()}


def hashes_of(files: Mapping[str, bytes], packages: Iterable[str], stages: Mapping[str, str]) -> dict[str, str]:
    """Return the hash of each stage. `stages` has each stage's TESTS."""
    digests = {stage: hashlib.sha256(repr(sorted(packages)).encode()) for stage in stages}
    for name, content in files.items():
        entry = name.encode() + hashlib.sha256(content).digest()
        for stage in _readers(name, content, stages):
            digests[stage].update(entry)
    return {stage: digest.hexdigest() for stage, digest in digests.items()}


def _readers(name: str, content: bytes, stages: Mapping[str, str]) -> list[str]:
    is_test_file = name.startswith("tests/") and fnmatch(name, "*/test_*.py")
    if not is_test_file:
        return list(stages)

    selectors = tiers_in(content.decode(errors="replace")) | {folder.as_posix() for folder in Path(name).parents}
    return [stage for stage, own_tests in stages.items() if not selectors.isdisjoint(own_tests.split(","))]


def main() -> None:
    stages = dict(argument.split("=") for argument in sys.argv[1:])
    packages = [sys.version, *(path.name for path in Path(get_path("purelib")).glob("*.dist-info"))]
    for stage, digest in hashes_of(repository_files(), packages, stages).items():
        print(stage, digest)


if __name__ == "__main__":
    main()
