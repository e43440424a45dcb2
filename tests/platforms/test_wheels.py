"""`pip install 'raftq[server]'` needs no compiler on other platforms. It asks the package index."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.platforms,
    pytest.mark.skipif("ARM64_PYTHON" not in os.environ, reason="make test SUITE=platforms"),
]

PROJECT = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
PYTHONS = [line.split()[-1] for line in PROJECT["classifiers"] if ":: Python :: 3." in line]
PLATFORMS = "aarch64-manylinux_2_28", "aarch64-unknown-linux-musl", "x86_64-unknown-linux-musl", "aarch64-apple-darwin"
#: These are published only as source, and have no dependencies.
PURE_PYTHON = "openapi-ui-bundles", "pysyncobj"
#: The page on stability says that these need a compiler.
COMPILED = {"aarch64-unknown-linux-musl": ["lmdb"], "x86_64-unknown-linux-musl": ["lmdb"]}


@pytest.mark.parametrize("python", PYTHONS)
@pytest.mark.parametrize("platform", PLATFORMS)
def test_the_newest_version_of_each_dependency_has_a_wheel(platform, python):
    wanted = [*PROJECT["dependencies"], *PROJECT["optional-dependencies"]["server"]]
    excepted = (*PURE_PYTHON, *COMPILED.get(platform, ()))
    requirements = "\n".join(line for line in wanted if not line.startswith(excepted))
    command = [Path(sys.executable).with_name("uv"), "pip", "compile", "-", "--no-header", "--no-annotate"]
    command += [f"--python-platform={platform}", f"--python-version={python}", "--no-python-downloads"]
    environment = {name: value for name, value in os.environ.items() if name != "SSL_CERT_FILE"}

    def resolve(*flags):
        return subprocess.check_output([*command, *flags], input=requirements, text=True, env=environment).split()

    assert resolve("--only-binary=:all:") == resolve() != []
