"""The nightly backup of an installed node: its systemd units, and the choice of the node's URL.

Every node has the timer, and a node makes a backup only while it votes. So the backups follow a failover or a
switchover without any change on the machines.
"""

from __future__ import annotations

from pathlib import Path

from raftq.cli.setup.node_folder import PROGRAM, USER
from raftq.node import addresses, http_probe
from raftq.node.config import Config
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.http_probe import Credentials

FOLDER = Path("/var/backups/raftq")
TIMER = "raftq-backup.timer"
UNIT_TEXTS = {
    "raftq-backup.service": f"""\
[Unit]
Description=raftq backup
After=raftq.service

[Service]
Type=oneshot
User={USER}
ExecStart={PROGRAM} setup nightly-backup {FOLDER}
""",
    TIMER: """\
[Unit]
Description=Nightly raftq backup

[Timer]
OnCalendar=02:30
# So that the voters do not all make their backups at once.
RandomizedDelaySec=30m
Persistent=true

[Install]
WantedBy=timers.target
""",
}


def voter_url(config: Config, credentials: Credentials) -> str | None:
    """Return a URL of the node on this machine, or None if the node does not vote. Raises Fatal."""
    # Behind NAT, a machine may not reach its own public address.
    urls = [*config.public_url.split(","), f"https://localhost:{addresses.split(config.api_listen)[1]}"]
    for url in urls:
        status = http_probe.cluster_status(url, seconds=10, credentials=credentials)
        if status is not None and status["nodes"]:
            return url if any(node["id"] == config.node_id and node["voter"] for node in status["nodes"]) else None
    line = f"{config.node_id} does not respond at {urls[0]}, or refuses the backup token: see journalctl -u raftq"
    raise Fatal(Exit.UNAVAILABLE, line)
