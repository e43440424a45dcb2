"""deploy/healthcheck.py finds the command of a container, and the address of its /healthz."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from deploy import healthcheck

IMAGE = "RAFTQ_API_LISTEN=[::]:7701"


def endpoint(folder: Path, *commands: str, environ: str = IMAGE, mounts: str = "own") -> object:
    """Return the result for a /proc whose processes run these commands."""
    for name, command in [("self", ""), *enumerate(commands, 9)]:
        process = folder / str(name)
        (process / "ns").mkdir(parents=True)
        (process / "ns" / "mnt").symlink_to("own" if name == "self" else mounts)
        (process / "cmdline").write_text(command.replace(" ", "\0"))
        (process / "environ").write_text(environ.replace(" ", "\0"))
    return healthcheck.find_endpoint(*healthcheck.find_command(folder))


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("/bin/bash /usr/local/bin/raftq-entrypoint node", ("::", 7701, False)),
        ("/sbin/docker-init -- raftq node --tokens --api-listen=10.0.0.1:80 --api-tls-cert c", ("10.0.0.1", 80, True)),
        ("raftq-entrypoint trial --port 9324", ("127.0.0.1", 9324, False)),
        ("raftq worker tasks:worker --health-port=8080", ("127.0.0.1", 8080, False)),
        ("raftq worker tasks:worker", None),
        ("raftq outbox relay", None),
        ("python manage.py raftq_worker", None),
    ],
)
def test_the_check_fits_the_command(tmp_path: Path, command: str, expected: object) -> None:
    assert endpoint(tmp_path, command) == expected


def test_a_later_command_in_the_container_does_not_hide_its_node(tmp_path: Path) -> None:
    assert endpoint(tmp_path, "raftq node", "raftq worker tasks:worker") == ("::", 7701, False)


def test_the_node_of_another_container_is_not_checked(tmp_path: Path) -> None:
    assert endpoint(tmp_path, "raftq node", mounts="other") is None


def test_a_node_that_a_script_has_yet_to_start_is_checked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTQ_NODE_ID", "n1")
    assert endpoint(tmp_path, "sh start.sh") == ("127.0.0.1", 7701, False)


def test_the_settings_file_supplies_what_the_environment_lacks(tmp_path: Path) -> None:
    file = tmp_path / "raftq.toml"
    file.write_text('api_listen = "127.0.0.1:1"\napi_tls_cert = "n1.crt"')
    assert endpoint(tmp_path, "raftq node", environ=f"{IMAGE} RAFTQ_CONFIG={file}") == ("::", 7701, True)


@pytest.mark.sweep
@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\r"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")])
def test_the_images_interpreter_reads_each_settings_file_that_a_node_reads(
    tmp_path: Path, encoding: str, newline: str
) -> None:
    file = tmp_path / "raftq.toml"
    file.write_text('# Zoë\napi_listen\xa0= "127.0.0.1:7799"\n', encoding, newline=newline)
    dockerfile = (Path(healthcheck.__file__).parents[1] / "Dockerfile").read_text()
    [command] = [line.partition(" CMD ")[2] for line in dockerfile.splitlines() if line.startswith("HEALTHCHECK")]
    _, *flags, _ = json.loads(command)

    find_endpoint = f"runpy.run_path({healthcheck.__file__!r})['find_endpoint']"
    program = f"import runpy; print({find_endpoint}(['node', '--config', {str(file)!r}], {{}}))"
    assert subprocess.check_output([sys.executable, *flags, "-c", program], text=True) == "('127.0.0.1', 7799, False)\n"
