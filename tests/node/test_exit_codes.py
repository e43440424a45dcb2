"""Each way in which a node fails has its exit code, and one line on stderr that says what failed and where.

The tests use real processes and real causes: a taken port, a damaged file, a full file system, a file size limit.
"""

import functools
import json
import resource
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from raftq.common.node_process import RAFTQ
from raftq.node.exit_codes import Exit
from raftq.node.local import http_probe
from raftq.node.local.polling import wait_until
from raftq.storage import damage_record
from raftq.storage.checksums import add_checksum
from raftq.storage.database import FORMAT_VERSION, u64
from tests.node.conftest import Node, Settings
from tests.support.bodies import incompressible

Start = Callable[..., Node]


def assert_ends(node: Node, code: Exit, *words: str) -> None:
    got, lines = node.end()
    assert (got, len(lines)) == (code, 1), lines
    for word in words:
        assert word in lines[0]


@pytest.mark.sweep
def test_a_wrong_setting(start: Start, settings: Settings) -> None:
    assert_ends(start(settings.but(heartbeat_ms="often").flags), Exit.CONFIG, "--heartbeat-ms", "often")


@pytest.mark.extended
def test_a_standard_input_that_no_parent_closes(settings: Settings) -> None:
    command = [*RAFTQ, "node", *settings.flags, "--until-stdin-closes"]
    ended = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr.count("\n")) == (Exit.CONFIG, 1)
    assert "leave out --until-stdin-closes" in ended.stderr


@pytest.mark.extended
def test_a_data_folder_that_is_a_file(start: Start, settings: Settings) -> None:
    Path(settings["data"]).write_text("not a folder")
    assert_ends(start(settings.flags), Exit.CONFIG, settings["data"])


@pytest.mark.extended
def test_the_folder_of_a_whole_cluster(start: Start, settings: Settings) -> None:
    """A node would start there without the cluster's data."""
    folder = Path(settings["data"])
    folder.mkdir()
    (folder / "cluster.json").touch()
    assert_ends(start(settings.flags), Exit.CONFIG, f"start it with raftq up --data {folder}")
    assert not (folder / "data.mdb").exists()


@pytest.mark.extended
@pytest.mark.parametrize("setting", ["api-listen", "peer-listen"])
def test_a_port_that_is_taken(start: Start, settings: Settings, setting: str) -> None:
    host, port = settings[setting].split(":")
    with socket.create_server((host, int(port))):
        assert_ends(start(settings.flags), Exit.PORT_TAKEN, settings[setting], setting.replace("-", "_"))


@pytest.mark.extended
def test_an_address_of_another_machine(start: Start, settings: Settings) -> None:
    elsewhere = settings.but(api_listen="203.0.113.1:7701")
    assert_ends(start([*elsewhere.flags, "--insecure"]), Exit.CONFIG, "cannot listen on 203.0.113.1:7701")


def run_once(start: Start, settings: Settings) -> None:
    node = start(settings.flags)
    node.wait_ready()
    node.process.terminate()
    code, _ = node.end()
    assert code == Exit.STOPPED


@pytest.mark.extended
def test_a_node_that_is_told_to_stop_while_it_starts(start: Start, settings: Settings) -> None:
    node = start(settings.flags)
    wait_until(lambda: (Path(settings["data"]) / "data.mdb").exists(), 60, "the node to open its data")
    node.process.terminate()
    code, lines = node.end()
    assert (code, json.loads(lines[-1])["event"]) == (Exit.STOPPED, "stopped")


@pytest.mark.sweep
@pytest.mark.parametrize(
    "command",
    [
        "print(end='x', flush=True) or input()",
        # No bytecode runs between the signal and the wait, as when the signal arrives just before a blocking call.
        "ctypes.CDLL(None).system(b'printf x; read line')",
    ],
)
def test_process_1_which_has_no_default_for_sigterm_ends_on_it_from_its_start(command: str) -> None:
    """The command waits for its standard input, which never ends, and handles no signal."""
    program = (
        "import ctypes, os; os.getpid = lambda: 1; from raftq.cli import main; "
        f"main.run = lambda _: {command}; main.main()"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.read(1) == b"x"
        process.terminate()
        assert process.wait(60) == 128 + signal.SIGTERM


def test_process_1_leaves_sigterm_to_the_handler_of_its_command() -> None:
    program = (
        "import os, signal, time; os.getpid = lambda: 1; from raftq.cli import main; main.enable_sigterm(); "
        "signal.signal(signal.SIGTERM, lambda *_: print('handled')); signal.raise_signal(signal.SIGTERM); "
        "time.sleep(0.1)"
    )
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stdout) == (0, "handled\n")


@pytest.mark.extended
def test_data_of_another_cluster_or_node(start: Start, settings: Settings) -> None:
    run_once(start, settings)
    assert_ends(start(settings.but(cluster_id="c2").flags), Exit.FOREIGN_DATA, "c1", "c2")
    assert_ends(start(settings.but(node_id="n2").flags), Exit.FOREIGN_DATA, "n1", "n2")
    run_once(start, settings)


@pytest.mark.extended
def test_a_folder_in_use(start: Start, settings: Settings) -> None:
    start(settings.flags).wait_ready()
    other = settings.but(api_listen="127.0.0.1:0", peer_listen="127.0.0.1:0")
    assert_ends(start(other.flags), Exit.FOLDER_IN_USE, settings["data"])


@pytest.mark.extended
@pytest.mark.parametrize(
    ("file", "value", "said"),
    [
        ("data.mdb", add_checksum(b"format", u64(FORMAT_VERSION)), "'meta'"),
        ("log.1/*.wal", b"cluster_id", "damaged at byte 0"),
    ],
)
def test_damaged_data(start: Start, settings: Settings, file: str, value: bytes, said: str) -> None:
    run_once(start, settings)
    [path] = Path(settings["data"]).glob(file)
    found = path.read_bytes()
    assert value in found
    path.write_bytes(found.replace(value, value[:-1] + bytes([value[-1] ^ 1])))
    assert_ends(start(settings.flags), Exit.DAMAGED, settings["data"], said)
    assert damage_record.read(Path(settings["data"]))


@pytest.mark.extended
def test_a_record_hidden_by_a_flipped_bit_is_reported_as_damage(start: Start, settings: Settings) -> None:
    """Without the check of the tables, the node would report a broken invariant at each start."""
    running = start(settings.flags)
    running.wait_ready()
    http_probe.request("POST", f"{settings.url}/v1/queues/jobs/messages", '{"body": 1}')
    leased = http_probe.request("POST", f"{settings.url}/v1/queues/jobs/lease", '{"lease_seconds": 600}').json()[
        "messages"
    ][0]
    queue, lease = int(leased["id"].partition("-")[0]), leased["fence"]
    running.process.terminate()
    running.end()
    file, key = Path(settings["data"]) / "data.mdb", b"l" + queue.to_bytes(4, "big") + lease.to_bytes(8, "big")
    found = file.read_bytes()
    assert key in found
    file.write_bytes(found.replace(key, key[:-1] + bytes([key[-1] ^ 64])))
    code, lines = start(settings.flags).end()
    assert code == Exit.DAMAGED, lines
    assert settings["data"] in lines[-1], lines
    assert "'tables'" in lines[-1], lines


@pytest.mark.extended
@pytest.mark.parametrize("read", ["queues/jobs/messages", "cluster/snapshot", "cluster/digest"])
def test_a_damaged_message_ends_the_node_that_reads_it(start: Start, settings: Settings, read: str) -> None:
    running = start(settings.flags)
    running.wait_ready()
    http_probe.request("POST", f"{settings.url}/v1/queues/jobs/messages", '{"body": "whole"}')
    running.process.terminate()
    running.end()
    file = Path(settings["data"]) / "data.mdb"
    found = file.read_bytes()
    assert b"whole" in found
    file.write_bytes(found.replace(b"whole", b"whale"))
    damaged = start(settings.flags)
    damaged.wait_ready()
    with suppress(OSError):  # the node ends, perhaps before its answer
        http_probe.request("GET", f"{settings.url}/v1/{read}")
    code, lines = damaged.end()
    assert code == Exit.DAMAGED, lines
    assert "'tables' is damaged" in lines[-1], lines
    assert_ends(start(settings.flags), Exit.DAMAGED, "was found damaged", "'tables' is damaged")


@pytest.mark.extended
def test_data_of_another_program(start: Start, settings: Settings) -> None:
    folder = Path(settings["data"])
    folder.mkdir()
    (folder / "data.mdb").write_bytes(b"something else" * 4096)
    assert_ends(start(settings.flags), Exit.DAMAGED, settings["data"])
    assert damage_record.read(folder) is None


def can_mount() -> bool:
    script = "mount -t tmpfs tmpfs /mnt"
    return shutil.which("unshare") is not None and (
        subprocess.run(["unshare", "-rm", "sh", "-c", script], capture_output=True, check=False).returncode == 0
    )


@pytest.mark.extended
@pytest.mark.skipif(not can_mount(), reason="this user may not mount a small file system")
@pytest.mark.parametrize("room", ["4k", "16k"])
def test_a_full_disk(settings: Settings, tmp_path: Path, room: str) -> None:
    """An empty environment does not fit there.

    In 4 KiB there is not even room for the lock file, which LMDB writes through a memory map.
    """
    script = f'mount -t tmpfs -o size={room} tmpfs "{tmp_path}" && exec "$@"'
    command = ["unshare", "-rm", "sh", "-c", script, "sh", *RAFTQ, "node", *settings.flags]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (ended.returncode, len(ended.stderr.splitlines())) == (Exit.DISK_FULL, 1), ended.stderr
    assert f"the disk of {settings['data']} is full: make room there" in ended.stderr


@pytest.mark.extended
@pytest.mark.skipif(sys.platform != "linux", reason="prlimit is of Linux")
def test_a_commit_that_fails_ends_a_serving_node(start: Start, settings: Settings) -> None:
    """The test lowers the file size limit of a running node to little more than the size of its data.

    After a restart, all acknowledged data is there.
    """
    node = start(settings.flags)
    node.wait_ready()
    assert http_probe.request("POST", f"{settings.url}/q/jobs", '"kept"').status == 201
    # There is room for the entries that the node writes without a request.
    limit = (Path(settings["data"]) / "data.mdb").stat().st_size + 500_000
    resource.prlimit(node.process.pid, resource.RLIMIT_FSIZE, (limit, limit))
    answer = http_probe.request("POST", f"{settings.url}/q/jobs", f'"{incompressible(1_000_000)}"', seconds=60)
    assert (answer.status, answer.json()["applied"]) == (503, "unknown")
    code, lines = node.end()
    assert code == Exit.COMMIT_FAILED
    last = json.loads(lines[-1])
    assert (last["level"], last["exit_code"]) == ("critical", Exit.COMMIT_FAILED)
    assert settings["data"] in last["event"]
    assert "exception" not in last

    start(settings.flags).wait_ready()
    assert http_probe.request("GET", f"{settings.url}/q/jobs").text == '"kept"'


@pytest.mark.extended
def test_a_file_size_limit_at_the_start(start: Start, settings: Settings) -> None:
    limit = functools.partial(resource.setrlimit, resource.RLIMIT_FSIZE, (8192, 8192))
    assert_ends(start(settings.flags, preexec_fn=limit), Exit.COMMIT_FAILED, settings["data"])


@pytest.mark.sweep
def test_an_unknown_flag(start: Start) -> None:
    assert_ends(start(["--nodeid=n1"]), Exit.USAGE, "--nodeid", "--help")


@pytest.mark.sweep
def test_a_library_that_is_not_installed(settings: Settings) -> None:
    """This happens if raftq is installed without [server]."""
    code = "import sys; sys.modules['lmdb'] = None; from raftq.cli.main import main; main()"
    command = [sys.executable, "-P", "-c", code, "node", *settings.flags]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (ended.returncode, len(ended.stderr.splitlines())) == (Exit.CONFIG, 1), ended.stderr
    assert "with the extra [server]" in ended.stderr


@pytest.mark.extended
@pytest.mark.plants_defects
def test_an_unexpected_error_is_one_line_too(settings: Settings, environ: dict[str, str]) -> None:
    code = "import raftq.node.identity as i; i.record_start = None; from raftq.cli.main import main; main()"
    command = [sys.executable, "-P", "-c", code, "node", *settings.flags]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, env=environ)
    assert (ended.returncode, len(ended.stderr.splitlines())) == (Exit.UNEXPECTED, 1), ended.stderr
    assert "TypeError" in json.loads(ended.stderr)["exception"]


@pytest.mark.extended
def test_a_node_that_gets_no_memory(settings: Settings, environ: dict[str, str]) -> None:
    code = """
import raftq.node.identity as identity
from raftq.cli.main import main

def record_start(*_):
    try:
        raise MemoryError
    finally:
        raise RuntimeError("can't start new thread")

identity.record_start = record_start
main()
"""
    command = [sys.executable, "-P", "-c", code, "node", *settings.flags]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, env=environ)
    assert (ended.returncode, len(ended.stderr.splitlines())) == (Exit.NO_MEMORY, 1), ended.stderr
    last = json.loads(ended.stderr)
    assert "the system gave this node no memory: give it more" in last["event"]
    assert "exception" not in last


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("pretence", "code"),
    [
        ("sys.platform = 'win32'", Exit.UNSUPPORTED_SYSTEM),
        ("sys.maxsize = 2**31 - 1", Exit.UNSUPPORTED_SYSTEM),
    ],
)
def test_an_unsupported_python_or_system(pretence: str, code: Exit) -> None:
    script = f"import sys; from raftq.cli.main import main; {pretence}; main()"
    command = [sys.executable, "-P", "-c", script, "--help"]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (ended.returncode, len(ended.stderr.splitlines())) == (code, 1), ended.stderr
