"""Runs PostgreSQL as durably as raftq: each commit is synced on a majority of the servers.

Unlike `temporary_postgres.py`, the servers use the same disk as raftq's nodes, and TCP as they do.
"""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

import psycopg

from raftq.bench import cluster, temporary_postgres
from raftq.bench.connection import BenchmarkError
from raftq.common.free_ports import free_port

#: PostgreSQL refuses to run as root.
_USER_FOR_ROOT: Final = "nobody"
_SETTINGS: Final = "listen_addresses=127.0.0.1", "unix_socket_directories=", "fsync=on", "synchronous_commit=on"


def query(url: str, statement: str) -> list[tuple[Any, ...]]:
    """Run a statement on a new connection, and return its rows."""
    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else []


@contextmanager
def running(parent: Path, servers: int) -> Iterator[str]:
    """Run a primary and `servers - 1` standbys in a new folder under `parent`, and yield the primary's URL."""
    if reason := temporary_postgres.why_unavailable():
        raise BenchmarkError(reason)

    with tempfile.TemporaryDirectory(prefix="bench-", dir=parent.absolute()) as name, ExitStack() as stack:
        folder = Path(name)
        if os.geteuid() == 0:
            shutil.chown(folder, _USER_FOR_ROOT)

        _run("initdb", folder / "primary", "--username=bench", "--auth=trust", "--no-sync", "--locale=C", "-E", "UTF8")
        url = stack.enter_context(_serving(folder / "primary"))

        standbys = [f"standby{number}" for number in range(1, servers)]
        for standby in standbys:
            options = f"--dbname={url}", "--write-recovery-conf", "--checkpoint=fast", "--no-sync"
            _run("pg_basebackup", folder / standby, *options)
            stack.enter_context(_serving(folder / standby))
        if standbys:
            _require_majority(url, standbys)

        os.sync()  # otherwise the kernel writes the new files during a measurement
        yield url


@contextmanager
def new_database(url: str) -> Iterator[str]:
    """Create an empty database on the server of `url`, and yield its URL."""
    query(url, "CREATE DATABASE jobs")
    try:
        yield url.removesuffix("postgres") + "jobs"
    finally:
        query(url, "DROP DATABASE jobs WITH (FORCE)")


def _require_majority(url: str, standbys: list[str]) -> None:
    query(url, f"ALTER SYSTEM SET synchronous_standby_names = 'ANY {len(standbys) // 2} ({', '.join(standbys)})'")
    query(url, "SELECT pg_reload_conf()")
    cluster.wait_until(
        lambda: query(url, "SELECT sync_state FROM pg_stat_replication") == [("quorum",)] * len(standbys),
        "commits wait for the standbys",
    )


@contextmanager
def _serving(data: Path) -> Iterator[str]:
    port = free_port()
    options = " ".join(f"-c {setting}" for setting in (*_SETTINGS, f"port={port}", f"cluster_name={data.name}"))
    _run("pg_ctl", data, "start", "--wait", f"--log={data}.log", f"--options={options}")
    try:
        yield f"postgresql://bench@127.0.0.1:{port}/postgres"
    finally:
        _run("pg_ctl", data, "stop", "--wait", "--mode=immediate")


def _run(program: str, data: Path, *arguments: str) -> None:
    command = [shutil.which(program, path=temporary_postgres.SEARCH_PATH) or program, f"--pgdata={data}", *arguments]
    as_user: dict[str, Any] = {"user": _USER_FOR_ROOT, "extra_groups": []} if os.geteuid() == 0 else {}
    completed = subprocess.run(command, cwd="/", check=False, capture_output=True, text=True, **as_user)
    if completed.returncode == 0:
        return

    problem = f"{program} failed: {completed.stderr.strip()}"
    if as_user and "Permission denied" in problem:
        problem += f"\nchoose a folder that the user {_USER_FOR_ROOT} can reach, such as DATA=/var/tmp/raftq"
    raise BenchmarkError(problem)
