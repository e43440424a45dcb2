"""Unpacks Debian's packages into a folder, so that benchmarks can run them without installing them on the host."""

import shutil
import subprocess
from pathlib import Path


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
