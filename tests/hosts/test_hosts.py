"""The client inside real servers and libraries: every call of `program.py` returns, its message is stored, and the
host exits. `docs/integrations/hosts.md` lists these hosts.
"""

import importlib.util
import os
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from raftq import Client
from raftq.node.local.polling import wait_until
from tests.support.missing import skip_or_fail

pytestmark = pytest.mark.extended

#: Only ends a test that hangs.
SECONDS = 120
PYTHON = sys.executable
UWSGI = str(Path(PYTHON).with_name("uwsgi"))

GUNICORN = f"{PYTHON} -m gunicorn --bind unix:socket --workers 2 --timeout {SECONDS} program:wsgi"
UVICORN = f"{PYTHON} -m uvicorn --uds socket --lifespan off program:asgi"
#: Each request replaces its worker, which is then forked from a master that has used the client.
REPLACING = "--master --max-requests 1 --min-worker-lifetime 0"
UWSGI_APP = f"{UWSGI} -H {sys.prefix} --http-socket ./socket --module program:wsgi"

#: Name -> what must be installed, the command, and the signal for a graceful exit.
SERVERS = {
    "gunicorn sync": ("gunicorn", GUNICORN, signal.SIGTERM),
    "gunicorn sync, preloaded": ("gunicorn", f"{GUNICORN} --preload", signal.SIGTERM),
    "gunicorn gthread": ("gunicorn", f"{GUNICORN} --preload -k gthread --threads 4", signal.SIGTERM),
    "gunicorn gevent": ("gunicorn", f"{GUNICORN} -k gevent", signal.SIGTERM),
    "uvicorn": ("uvicorn", UVICORN, signal.SIGINT),
    "uvicorn with workers": ("uvicorn", f"{PYTHON} -m uvicorn_workers", signal.SIGTERM),
    "uWSGI": (UWSGI, f"{UWSGI_APP} {REPLACING}", signal.SIGINT),
    "uWSGI with lazy-apps": (UWSGI, f"{UWSGI_APP} {REPLACING} --lazy-apps", signal.SIGINT),
    # This one exits by itself. A signal could arrive while it counts as busy, and it would then run no exit handlers.
    "uWSGI without a master": (UWSGI, f"{UWSGI_APP} --max-requests 4 --min-worker-lifetime 0", None),
}
#: Name -> what must be installed, and the arguments of Python.
LIBRARIES = {
    "gevent": ("gevent", "-m gevent.monkey --module libraries beside_gevent"),
    "Playwright": ("playwright", "-m libraries beside_playwright"),
    "fork": ("multiprocessing", "-m libraries with_start_method fork"),
    "forkserver": ("multiprocessing", "-m libraries with_start_method forkserver"),
    "spawn": ("multiprocessing", "-m libraries with_start_method spawn"),
    "Sentry": ("sentry_sdk", "-m libraries beside_sentry"),
    "OpenTelemetry": ("opentelemetry.instrumentation", "-m libraries beside_opentelemetry"),
}
#: The event loop sends all enqueues under gevent, if aiohttp is traced, and in a process that was uWSGI's master.
INDIRECT = ("gunicorn gevent", "gevent", "Sentry", "OpenTelemetry", "uWSGI without a master")
#: A worker of uWSGI exits with UWSGI_END_CODE after its last request, whatever the application is.
EXIT_CODES = {"uWSGI without a master": 30}


@pytest.fixture
def host(raftq_server, tmp_path, name):
    @contextmanager
    def running(needed, command):
        if not (shutil.which(needed) if needed == UWSGI else importlib.util.find_spec(needed)):
            skip_or_fail(f"{needed} is missing")
        # Variables of the caller could make Sentry or OpenTelemetry send to a real service.
        environment = {name: os.environ[name] for name in ("PATH", "DEFECTS_OF_RAFTQ") if name in os.environ}
        environment |= {"RAFTQ_URL": raftq_server.url, "PYTHONPATH": str(Path(__file__).parent), "HOME": str(tmp_path)}
        environment["SENDS_DIRECTLY"] = "" if name in INDIRECT else "yes"
        (tmp_path / "direct").touch()
        with (tmp_path / "log").open("w") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            process = subprocess.Popen(command.split(), cwd=tmp_path, env=environment, process_group=0, **streams)
        try:
            yield process
            assert process.wait(SECONDS) == EXIT_CODES.get(name, 0)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            print((tmp_path / "log").read_text())
        check_calls(raftq_server.url, (tmp_path / "calls").read_text().splitlines())
        direct_moments = set((tmp_path / "direct").read_text().split())
        if name in INDIRECT:
            assert "request" not in direct_moments
        else:
            assert direct_moments >= {"request", "logging", "fork"}

    return running


def check_calls(url, calls):
    assert [call for call in calls if call.startswith("raised")] == []
    assert {call.split()[0] for call in calls} == {"import", "request", "fork", "logging", "exit"}
    with Client(url) as client:
        pages = [client.peek(queue, limit=500) for queue in ("plain", "async", "client")]
    assert sorted(message.body for page in pages for message in page.messages) == sorted(calls)


def get(folder, path):
    """Return the first bytes of the response, or None if the server does not listen yet."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(SECONDS)
        if connection.connect_ex(str(folder / "socket")):
            return None
        connection.sendall(f"GET {path} HTTP/1.0\r\n\r\n".encode())
        with connection.makefile("rb") as response:
            return response.read()[:12]


@pytest.mark.parametrize("name", SERVERS)
def test_every_call_in_a_server_is_stored(host, tmp_path, name):
    needed, command, stop = SERVERS[name]
    with host(needed, command) as server:
        wait_until(lambda: server.poll() is not None or get(tmp_path, "/idle"), SECONDS, "the server responds")
        for path in "/", "/", "/idle":  # the last response shows that a replaced worker has finished its exit handlers
            assert get(tmp_path, path).endswith(b" 200")
        if stop is not None:
            server.send_signal(stop)


@pytest.mark.parametrize("name", LIBRARIES)
def test_every_call_beside_a_library_is_stored(host, name):
    needed, arguments = LIBRARIES[name]
    with host(needed, f"{PYTHON} {arguments}"):
        pass
