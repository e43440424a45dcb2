"""The base image: the Dockerfile's own if a registry can be reached, otherwise a stand-in made with debootstrap."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from packaging.requirements import Requirement

from tests.docker.engine import Missing

_TOOLCHAIN = Path(__file__).parents[2] / ".ci/toolchain"
_SUITE = "trixie"
#: The release that the upgrade tests start from runs on Debian's Python. These packages also bring the C libraries
#: that another build of Python may need.
_PACKAGES = "python3,python3-venv,python3-pip"
#: Not every build of Python can be moved, so the copy keeps its path, which may be in root's home.
_WITH_PYTHON = """
FROM {debian}
COPY . {prefix}
RUN chmod 755 /root && ln -s {prefix}/bin/python{version} /usr/local/bin/python3
"""
_PULL_SECONDS = 120


def prepare(context: Path) -> str:
    """Make the sources in `context` ready for a build, and return the name of their base image. Raises Missing."""
    image = os.environ.get("BASE_IMAGE")
    if not image:
        dockerfile = (context / "Dockerfile").read_text()
        [(usual, name, version)] = re.findall(r"ARG BASE_IMAGE=((debian|python):(\S+)-slim)", dockerfile)
        image = f"raftq-base:{version}"  # built once and kept
        if has_image(usual) or (not has_image(image) and _pulls(usual)):
            return usual
        if not has_image(image):
            make = _make_python if name == "python" else _make_debian
            make(context.with_name("base"), version, image)
    _build_wheels(image, context)  # without a registry, a build probably cannot download packages either
    return image


def _build_wheels(base: str, context: Path) -> None:
    """Put raftq and its locked dependencies into `wheels/`, for the Python of `base`, which may not be this one."""
    asked = ["docker", "run", "--rm", "--network=none", "--entrypoint", "python3", base, "--version"]
    version = subprocess.run(asked, capture_output=True, text=True, check=True).stdout.split()[1]
    target = {"python_full_version": version, "python_version": version.rpartition(".")[0]}
    lines = re.findall(r"(?m)^(\w.*) \\$", (context / "deploy" / "requirements.lock").read_text())
    needed = [each for each in map(Requirement, lines) if each.marker is None or each.marker.evaluate(target)]

    def pip(*arguments: str) -> None:
        subprocess.run([sys.executable, "-m", "pip", *arguments, "--quiet", "--no-deps"], cwd=context, check=True)

    pip("wheel", "--wheel-dir=wheels", ".", *(f"{each.name}{each.specifier}" for each in needed))
    compiled = [wheel for wheel in (context / "wheels").iterdir() if not wheel.name.endswith("-none-any.whl")]
    for wheel in compiled:
        wheel.unlink()
    pins = ["==".join(wheel.name.split("-")[:2]) for wheel in compiled]
    pip("download", "--dest=wheels", "--only-binary=:all:", f"--python-version={version}", *pins)
    shutil.rmtree(context / "build", ignore_errors=True)


def has_image(image: str) -> bool:
    return subprocess.run(["docker", "image", "inspect", image], capture_output=True, check=False).returncode == 0


def _pulls(image: str) -> bool:
    try:
        command = ["docker", "pull", "--quiet", image]
        return subprocess.run(command, capture_output=True, check=False, timeout=_PULL_SECONDS).returncode == 0
    except subprocess.TimeoutExpired:
        return False


def _make_python(root: Path, version: str, image: str) -> None:
    """Copy an interpreter of this machine into an image of Debian. Raises Missing."""
    found = subprocess.run([_TOOLCHAIN, "python", version], capture_output=True, text=True, check=False)
    if found.returncode != 0:
        raise Missing(found.stderr[-500:])
    prefix = Path(found.stdout.strip()).resolve().parents[1]
    if prefix == Path("/usr"):
        raise Missing(f"the system's Python {version} cannot be copied into an image: set BASE_IMAGE")

    debian = f"raftq-base:{_SUITE}"
    if not has_image(debian):
        _make_debian(root, _SUITE, debian)
    dockerfile = _WITH_PYTHON.format(debian=debian, prefix=prefix, version=version)
    command = ["docker", "build", "--quiet", "--network=none", f"--tag={image}", "--file=-", str(prefix)]
    subprocess.run(command, input=dockerfile, text=True, stdout=subprocess.DEVNULL, check=True)


def _make_debian(root: Path, release: str, image: str) -> None:
    """Raises Missing."""
    if os.geteuid() != 0 or shutil.which("debootstrap") is None:
        raise Missing("the base image cannot be pulled: set BASE_IMAGE, or run as root with debootstrap installed")
    command = ["debootstrap", "--variant=minbase", f"--include={_PACKAGES}", release, str(root)]
    made = subprocess.run(command, capture_output=True, text=True, check=False)
    if made.returncode != 0:
        raise Missing(f"debootstrap failed: {made.stdout[-500:]}")
    with subprocess.Popen(["tar", "-C", str(root), "-c", "."], stdout=subprocess.PIPE) as packed:
        subprocess.run(["docker", "import", "-", image], stdin=packed.stdout, stdout=subprocess.DEVNULL, check=True)
    assert packed.returncode == 0
    shutil.rmtree(root)
