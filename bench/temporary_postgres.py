"""Runs a temporary PostgreSQL server for a test or a benchmark, on a Unix socket in its own folder."""

import os
import pwd
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

#: Where to look for PostgreSQL's programs. Debian keeps them in a folder per version, which is not in PATH.
SEARCH_PATH = os.pathsep.join(
    [os.environ.get("PATH", ""), *map(str, sorted(Path("/usr/lib/postgresql").glob("*/bin")))]
)


def why_unavailable() -> str | None:
    """Return why PostgreSQL cannot run here, or None."""
    missing = [name for name in ("initdb", "pg_ctl") if shutil.which(name, path=SEARCH_PATH) is None]
    return f"{' and '.join(missing)} of PostgreSQL are not installed: apt-get install postgresql" if missing else None


class Database(NamedTuple):
    url: str
    stop: Callable[[], None]
    start: Callable[[], None]


@contextmanager
def running(*settings: str, encoding: str = "UTF8") -> Iterator[Database]:
    """Run PostgreSQL until the `with` block exits. PostgreSQL refuses to run as root, so root runs it as the user
    nobody.

    settings: server settings, such as `fsync=on`. By default, fsync is off.
    """
    user = "nobody" if os.geteuid() == 0 else pwd.getpwuid(os.geteuid()).pw_name
    folder = Path(tempfile.mkdtemp(prefix="raftq-pg-"))  # the path must be short: Unix sockets are limited to 107 bytes
    data = folder / "data"

    def run(program: str, *arguments: str) -> None:
        command = [shutil.which(program, path=SEARCH_PATH) or program, f"--pgdata={data}", *arguments]
        as_user = {"user": user, "extra_groups": []} if os.geteuid() == 0 else {}
        completed = subprocess.run(command, cwd=folder, check=False, stdout=subprocess.DEVNULL, stderr=-1, **as_user)  # type: ignore[call-overload]
        assert completed.returncode == 0, completed.stderr

    try:
        shutil.chown(folder, user)
        run("initdb", "--username=test", "--auth=trust", "--no-sync", "--locale=C", f"--encoding={encoding}")
        options = " -c ".join(
            [f"-k {folder}", "listen_addresses=", "fsync=off", "max_prepared_transactions=5", *settings]
        )

        def start() -> None:
            run("pg_ctl", "start", "--wait", f"--log={folder / 'log'}", f"--options={options}")

        def stop() -> None:
            run("pg_ctl", "stop", "--wait", "--mode=immediate")

        start()
        try:
            yield Database(f"postgresql://test@/postgres?host={folder}", stop, start)
        finally:
            stop()
    finally:
        shutil.rmtree(folder)
