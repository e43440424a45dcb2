"""`make release`: build raftq's packages into dist/, check their files, and use the wheel as another project does."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path, PurePath

from tests.release.lock import ROOT

#: Suffixes of files that only a checkout needs: documents and Go programs.
_NOT_INSTALLED = {".md", ".go", ".mod"}
#: Program of a project that does not have raftq's server.
_CLIENT = "from raftq import *; from raftq.testing import Recorder; Client('http://127.0.0.1:1').close()"
#: One message on a node of its own.
#: A new environment has no bytecode, so its node starts slowly. The limits only stop a hang.
_SERVER = """
from raftq import Client, Patience
from raftq.testing import Server
with Server(seconds=900) as server, Client(server.url, patience=Patience(timeout_seconds=900)) as client:
    client.queue("jobs").enqueue("hello")
    [message] = client.lease("jobs", lease_seconds=900)
    client.ack("jobs", [message.receipt])
    print(message.body)
"""


def build(folder: Path) -> Path:
    """Build the source package, and from that the wheel. Return the wheel."""
    subprocess.run([sys.executable, "-m", "uv", "build", "--quiet", "--clear", "--out-dir", folder, ROOT], check=True)
    [wheel] = folder.glob("raftq-*.whl")
    return wheel


def sources(folder: Path) -> tuple[str, str]:
    """Return the last commit as a zip archive, whose links become text files, and as a shallow clone."""
    archive = f"{folder}/raftq.zip"
    subprocess.run(["git", "archive", "--prefix=raftq/", "--output", archive, "HEAD"], cwd=ROOT, check=True)
    subprocess.run(["git", "clone", "--quiet", "--depth=1", ROOT.as_uri(), f"{folder}/clone"], check=True)
    return archive, f"{folder}/clone"


def installed(source: str | Path) -> set[str]:
    """Install raftq from there, without its dependencies. Return the names of its files."""
    with tempfile.TemporaryDirectory() as folder:
        install = (sys.executable, "-m", "uv", "pip", "install", "--quiet", "--no-deps", "--target", folder)
        subprocess.run([*install, source], check=True)
        package = Path(folder, "raftq")
        return {str(file.relative_to(package)) for file in package.rglob("*") if file.is_file()}


def shipped() -> set[str]:
    """Return the files of `raftq` in the last commit that an install must contain. bench/ is not installed."""
    package = ROOT / "src" / "raftq"
    folders = [link.readlink().name for link in package.iterdir() if link.is_symlink()]
    command = ["git", "ls-tree", "-r", "--name-only", "HEAD", *folders, "src/raftq"]
    found = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.split()
    names = {name.removeprefix("src/raftq/") for name in found} - set(folders)
    return {name for name in names if not name.startswith("bench/") and PurePath(name).suffix not in _NOT_INSTALLED}


def missing(names: set[str]) -> set[str]:
    """Return the files that an install must contain, but that are not in `names`."""
    return shipped() - names


class Environment:
    """An empty virtual environment in `folder`, without the variables of this process that change Python or raftq."""

    def __init__(self, folder: str | Path) -> None:
        self.folder = Path(folder)
        self.python = f"{folder}/bin/python"
        self.run(sys.executable, "-m", "uv", "venv", "--quiet", "--python", sys.executable, str(folder), at=".")

    def run(self, *command: str | Path, at: str | None = None) -> str:
        environ = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "RAFTQ_"))}
        return subprocess.run(
            command, cwd=at or self.folder, env=environ, stdout=subprocess.PIPE, text=True, check=True
        ).stdout

    def install(self, *wanted: str | Path) -> None:
        self.run(sys.executable, "-m", "uv", "pip", "install", "--quiet", "--python", self.python, *wanted)


def use(package: Path, *options: str) -> str:
    """Install raftq into an empty environment: first the client, then the server. Return what a program prints."""
    with tempfile.TemporaryDirectory() as folder:
        environment = Environment(folder)
        environment.install(*options, package)
        environment.run(environment.python, "-c", _CLIENT)
        environment.install(*options, f"{package}[server]")
        return environment.run(environment.python, "-c", _SERVER).strip()


def main() -> None:
    wheel = build(ROOT / "dist")
    subprocess.run([sys.executable, "-m", "twine", "check", "--strict", *wheel.parent.glob("raftq-*")], check=True)
    with tempfile.TemporaryDirectory() as folder:
        for source in (wheel, *sources(Path(folder))):
            if lost := missing(installed(source)):
                names = ", ".join(sorted(lost))
                sys.exit(f"{source} does not install {names}: correct setup.py, or package-data in pyproject.toml")
    if (said := use(wheel)) != "hello":
        sys.exit(f"a program that uses {wheel.name} printed {said!r}")
    print(f"{wheel.relative_to(ROOT)} works in an empty environment")


if __name__ == "__main__":
    main()
