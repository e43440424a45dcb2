"""Unpacks Debian's packages into a folder, so that benchmarks can run them without installing them on the host."""

import shlex
import shutil
import subprocess
from pathlib import Path
from typing import Final

#: The release of Debian in the Dockerfile, and the version of its Python.
IMAGE_SUITE: Final = "trixie"
IMAGE_PYTHON: Final = "3.13"


def unpack(suite: str, packages: list[str], root: Path) -> None:
    """Create the root file system `root` with these packages and their dependencies, unless it exists."""
    if root.exists():
        return
    mmdebstrap = shutil.which("mmdebstrap")
    if mmdebstrap is None:
        raise SystemExit("this benchmark needs a package: apt-get install --no-install-recommends mmdebstrap")

    new = root.with_suffix(".new")
    shutil.rmtree(new, ignore_errors=True)  # left by a failed attempt
    root.parent.mkdir(exist_ok=True)

    apt = root.with_suffix(".apt")
    known = subprocess.run(["/usr/bin/apt-config", "dump"], capture_output=True, text=True, check=True).stdout
    apt.write_text("".join(line for line in known.splitlines(keepends=True) if line.startswith("Acquire")))
    included = [f"--include={package}" for package in packages]
    subprocess.run([mmdebstrap, "--quiet", "--variant=extract", f"--aptopt={apt}", *included, suite, new], check=True)
    apt.unlink()

    (new / "mnt").mkdir(exist_ok=True)
    (new / "etc" / "hosts").write_text("127.0.0.1 localhost\n")
    new.rename(root)


def unpack_image_python(root: Path) -> None:
    """Create `root/usr/bin/python`, which runs the interpreter of raftq's image with the image's C library."""
    unpack(IMAGE_SUITE, [f"python{IMAGE_PYTHON}", "libstdc++6"], root)

    [loader] = root.glob("usr/lib/*-linux-gnu/ld-linux*")
    script = root / "usr/bin/python"
    command = [loader, "--library-path", loader.parent, "--argv0", script, f"{script}{IMAGE_PYTHON}"]
    script.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, command))} "$@"\n')
    script.chmod(0o755)
