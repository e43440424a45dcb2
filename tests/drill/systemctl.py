"""A stand-in for systemctl on the hosts of the drill. It runs the installed units' `ExecStart` as their `User`."""

import os
import shlex
import signal
import subprocess
import sys
import time
from configparser import ConfigParser
from pathlib import Path

UNITS = Path("/etc/systemd/system")


def pid_of(unit):
    file = Path("/run", f"{unit}.pid")
    return int(file.read_text()) if file.exists() and Path("/proc", file.read_text()).exists() else None


def start(unit):
    parser = ConfigParser()
    parser.read(UNITS / unit)
    if not unit.endswith(".service") or pid_of(unit):
        return 0
    service = parser["Service"]
    with Path("/var/log", f"{unit}.log").open("a") as log:
        process = subprocess.Popen(
            shlex.split(service["ExecStart"]),
            user=service["User"],
            group=service["User"],
            extra_groups=[],
            cwd="/",
            env={"PATH": "/usr/bin"},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    if service.get("Type") == "oneshot":
        return process.wait()
    Path("/run", f"{unit}.pid").write_text(str(process.pid))
    return 0


def main(command, unit="raftq"):
    unit = unit if "." in unit else f"{unit}.service"
    enabled = UNITS / f"{unit}.enabled"
    if command == "enable":
        enabled.symlink_to((UNITS / unit).resolve(strict=True))
    elif command == "stop" and (pid := pid_of(unit)):
        os.kill(pid, signal.SIGTERM)
        while pid_of(unit):
            time.sleep(0.05)
    elif command == "start" or (command == "boot" and enabled.exists()):
        return start(unit)
    return {"is-active": not pid_of(unit), "is-enabled": not enabled.exists()}.get(command, 0)


if __name__ == "__main__":
    sys.exit(int(main(*(word for word in sys.argv[1:] if not word.startswith("--")))))
