import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.docker.composed import compose

#: Makes `docker compose` run Debian's docker-compose.
_DOCKER_WITHOUT_PLUGIN = '#!/bin/sh\n[ "$1" = compose ] || exec {docker} "$@"\nshift\nexec docker-compose "$@"\n'


def docker(*arguments: str) -> str:
    return subprocess.run(["docker", *arguments], capture_output=True, text=True, check=True).stdout.strip()


def operator_environment(programs: Path) -> dict[str, str]:
    """Return an environment in which `raftq` and `docker compose` work. A script may be written into `programs`."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("RAFTQ_", "COMPOSE_"))}
    environment.setdefault("DOCKER_CONFIG", str(Path.home() / ".docker"))
    environment["PATH"] = f"{programs}:{Path(sys.executable).parent}:{environment['PATH']}"
    if compose() == ["docker-compose"]:
        (programs / "docker").write_text(_DOCKER_WITHOUT_PLUGIN.format(docker=shutil.which("docker")))
        (programs / "docker").chmod(0o755)
    return environment
