"""Common generators, with their default options, turn /openapi.json into clients that pass a type check and work."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import requests

from raftq import Client
from raftq.client.models import Grant
from raftq.testing import Server
from tests.support.network import host_network

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]

PROGRAMS = Path(__file__).with_name("generated_clients")
UV = Path(sys.executable).with_name("uv")
#: What each program prints: the body that it has leased, and the status of its ack.
EXPECTED = [{"to": "ada"}, "done"]


def run(*command: str | Path) -> str:
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert "will be omitted" not in ended.stdout + ended.stderr  # a generator has skipped a part of the document
    return ended.stdout


@host_network()
def pip_install(package: str) -> None:
    run(UV, "venv", "--python", sys.executable, "venv")
    run(UV, "pip", "install", "--python", "venv", package)


@host_network()
def npm_install(*packages: str) -> None:
    options = "--prefix=.", "--no-audit", "--no-fund", "--ignore-scripts"
    run("npm", "install", *options, "@types/node@26.6.13", *packages)


def run_typescript(program: str, *arguments: str) -> str:
    shutil.copy(PROGRAMS / f"{program}.ts", ".")
    run("node_modules/.bin/tsc", "--strict", "--module", "nodenext", "--types", "node", f"{program}.ts")
    return run("node", f"{program}.js", *arguments)


@pytest.fixture
def access(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, str]]:
    """Save a node's document in the working directory. Yield the node's URL, and a token of the namespace `shop`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SSL_CERT_FILE")  # httpx refuses the empty file that the other tests use
    monkeypatch.setenv("PATH", str(tmp_path / "venv/bin"), prepend=os.pathsep)
    file = tmp_path / "first-token.json"
    admin = run(sys.executable, "-m", "raftq.cli", "tokens", "first", file).strip()
    with Server("--tokens", f"--first-token-file={file}") as server, Client(server.url, token=admin) as client:
        grants = [Grant(scope=scope, names="*") for scope in ("produce", "consume")]
        token = client.create_token("generated", grants, namespace="shop").token
        response = requests.get(f"{server.url}/openapi.json", headers={"Authorization": f"Bearer {token}"}, timeout=60)
        Path("openapi.json").write_bytes(response.content)
        yield server.url, token


def test_the_typescript_client_of_openapi_generator_works(access: tuple[str, str]) -> None:
    pip_install("openapi-generator-cli==7.29.0")
    npm_install("typescript@7.1.2")
    run("openapi-generator-cli", "generate", "-g", "typescript-fetch", "-i", "openapi.json", "-o", "client")
    assert json.loads(run_typescript("typescript_fetch", *access)) == EXPECTED


def test_the_client_of_openapi_typescript_works(access: tuple[str, str]) -> None:
    # openapi-typescript requires TypeScript 5.
    npm_install("typescript@5.9.3", "openapi-typescript@7.13.0", "openapi-fetch@0.17.0")
    run("node_modules/.bin/openapi-typescript", "openapi.json", "-o", "schema.d.ts")
    assert json.loads(run_typescript("openapi_fetch", *access)) == EXPECTED


def test_the_client_of_openapi_python_client_works(access: tuple[str, str]) -> None:
    pip_install("openapi-python-client==0.29.1")
    run("openapi-python-client", "generate", "--path", "openapi.json")
    program = shutil.copy(PROGRAMS / "python_client.py", "raftq-client")
    # The generator gives the schema `Muted` and its field `muted` one variable. It works, and both names are released.
    Path("mypy.ini").write_text("[mypy]\n[mypy-raftq_client.models.muted]\nignore_errors = True\n")
    run(sys.executable, "-m", "mypy", "--python-executable=venv/bin/python", program, "raftq-client/raftq_client")
    assert json.loads(run("venv/bin/python", program, *access)) == EXPECTED
