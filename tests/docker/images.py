"""Builds the image from a copy of this repository, or from the newest release in its history."""

import shutil
import subprocess
from pathlib import Path

from tests.docker import base
from tests.docker.engine import Missing
from tests.released.upgrade_helpers import RELEASES

ROOT = Path(__file__).parents[2]
RELEASE = list(RELEASES)[-1]
_WITHOUT = (".*", "__pycache__", "*.egg-info", "data", "wheels", "build", "tests", "docs")


def copy_sources(context: Path) -> None:
    shutil.copytree(ROOT, context, symlinks=True, ignore=shutil.ignore_patterns(*_WITHOUT))
    for name in (".dockerignore", ".gitignore"):
        shutil.copy(ROOT / name, context)


def build(context: Path, image: str) -> None:
    """Raises Missing."""
    command = ["docker", "build", "--quiet", f"--build-arg=BASE_IMAGE={base.prepare(context)}", f"--tag={image}", "."]
    subprocess.run(command, cwd=context, check=True)


def unpack_release(context: Path) -> None:
    """Put the sources of the release into `context`. Raises Missing."""
    command = ["git", "archive", RELEASES[RELEASE], "--", ".", ":!tests", ":!docs"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode != 0:
        raise Missing(f"this clone lacks the release {RELEASE}: git fetch --unshallow")
    context.mkdir()
    subprocess.run(["tar", "-x"], cwd=context, input=archive.stdout, check=True)


def build_release(context: Path) -> str:
    """Put the sources of the release into `context`, and return the name of its image. Raises Missing."""
    unpack_release(context)
    image = f"raftq-test:{RELEASE}"
    if not base.has_image(image):
        build(context, image)
    return image
