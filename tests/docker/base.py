"""The base image: debian:bookworm-slim if a registry can be reached, otherwise Debian made with debootstrap."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.docker.engine import Missing

#: Default of the Dockerfile.
USUAL = "debian:bookworm-slim"
#: Built once and kept.
_DEBIAN = "raftq-base:bookworm"
_PACKAGES = "python3,python3-venv,python3-pip"
_PULL_SECONDS = 120


def ensure(folder: Path) -> tuple[str, bool]:
    """Return the name of the base image, and whether builds can download packages. Raises Missing."""
    if given := os.environ.get("BASE_IMAGE"):
        return given, False
    if _has(USUAL) or _pulls():
        return USUAL, True
    if not _has(_DEBIAN):
        _make(folder / "base")
    return _DEBIAN, False


def wheels(base: str, context: Path) -> None:
    """Build the wheels that the image installs, next to the Dockerfile. Raises Missing."""
    asked = ["docker", "run", "--rm", "--entrypoint", "python3", base, "-c", "import sys; print(*sys.version_info[:2])"]
    found = subprocess.run(asked, capture_output=True, text=True, check=True).stdout.split()
    if found != [str(part) for part in sys.version_info[:2]]:
        raise Missing(f"{base} has Python {'.'.join(found)}: run the tests with the same version to build its wheels")
    command = [sys.executable, "-m", "pip", "wheel", "--quiet", "--use-pep517", "--wheel-dir", "wheels", ".[server]"]
    subprocess.run(command, cwd=context, check=True)
    shutil.rmtree(context / "build", ignore_errors=True)


def _has(image: str) -> bool:
    return subprocess.run(["docker", "image", "inspect", image], capture_output=True, check=False).returncode == 0


def _pulls() -> bool:
    try:
        command = ["docker", "pull", "--quiet", USUAL]
        return subprocess.run(command, capture_output=True, check=False, timeout=_PULL_SECONDS).returncode == 0
    except subprocess.TimeoutExpired:
        return False


def _make(root: Path) -> None:
    """Raises Missing."""
    if os.geteuid() != 0 or shutil.which("debootstrap") is None:
        raise Missing(f"{USUAL} cannot be pulled: set BASE_IMAGE, or run as root with debootstrap installed")
    command = ["debootstrap", "--variant=minbase", f"--include={_PACKAGES}", "bookworm", str(root)]
    made = subprocess.run(command, capture_output=True, text=True, check=False)
    if made.returncode != 0:
        raise Missing(f"debootstrap failed: {made.stdout[-500:]}")
    with subprocess.Popen(["tar", "-C", str(root), "-c", "."], stdout=subprocess.PIPE) as packed:
        subprocess.run(["docker", "import", "-", _DEBIAN], stdin=packed.stdout, stdout=subprocess.DEVNULL, check=True)
    assert packed.returncode == 0
    shutil.rmtree(root)
