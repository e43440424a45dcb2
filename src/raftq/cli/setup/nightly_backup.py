"""The nightly backup of an installed node: its systemd units, its token, and the choice of the node's URL.

Every node has the timer, and a node makes a backup only while it votes. So the backups follow a failover or a
switchover without any change on the machines.
"""

import re
import time
from pathlib import Path
from typing import Any

from raftq.cli.setup.node_folder import BACKUP_TOKEN, CA, PROGRAM, USER, load_settings
from raftq.common import text_files
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.local import http_probe
from raftq.node.local.http_probe import Credentials
from raftq.node.settings import addresses
from raftq.node.settings.config import Config

FOLDER = Path("/var/backups/raftq")
TIMER = "raftq-backup.timer"
#: The timer may fire while the node restarts, or just after a boot.
NODE_WAIT_SECONDS = 300.0
#: A oneshot service has no timeout by default, and a hanging backup would keep the timer from starting the next one.
#: After SIGINT, the command deletes its incomplete file.
_TIMEOUT_DIRECTIVES = "TimeoutStartSec=6h\nKillSignal=SIGINT\n"
#: The same timeout for a machine without systemd.
TIMEOUT_COMMAND = ("timeout", "-s", "INT", "-k", "90", "6h")
UNIT_TEXTS = {
    "raftq-backup.service": f"""\
[Unit]
Description=raftq backup
After=raftq.service

[Service]
{_TIMEOUT_DIRECTIVES}Type=oneshot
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


def upgrade_unit(text: str) -> str:
    """Add the timeout to the service of an earlier release, unless the operator has set one."""
    if re.search(r"(?m)^\s*Timeout(Start)?Sec\s*=", text):
        return text
    return re.sub(r"(?m)^\[Service\]\s*?\n", f"[Service]\n{_TIMEOUT_DIRECTIVES}", text, count=1)


def token_id(file: Path) -> str:
    """Return the public id of the token in a file. A token has the form `rq_<id>_<secret>`."""
    return text_files.read(file).partition("_")[2].partition("_")[0]


def working_token_id(etc: Path) -> str | None:
    """Return the id of the installed backup token, or None if the node on this machine does not accept it."""
    try:
        voter_url(load_settings(etc), Credentials(text_files.read(etc / BACKUP_TOKEN).strip(), etc / CA))
    except Fatal:
        return None
    return token_id(etc / BACKUP_TOKEN)


def voter_url(config: Config, credentials: Credentials, wait_seconds: float = 0) -> str | None:
    """Return a URL of the node on this machine, or None if the node does not vote. Raises Fatal.

    Wait up to `wait_seconds` until the node responds and has a leader. After that, a voter without a leader will do.
    """
    deadline = time.monotonic() + wait_seconds
    while True:
        url, status = _probe(config, credentials)
        is_late = time.monotonic() >= deadline
        if status is None:
            if is_late:
                line = f"{config.node_id} does not respond at {url}: see sudo journalctl -u raftq"
                raise Fatal(Exit.UNAVAILABLE, line)
        elif not status["nodes"]:
            line = f"{config.node_id} refuses the backup token, or has not joined the cluster yet"
            raise Fatal(Exit.UNAVAILABLE, f"{line}. raftq setup deploy replaces a revoked token")
        elif not any(node["id"] == config.node_id and node["voter"] for node in status["nodes"]):
            return None
        elif is_late or status["leader"] is not None:
            return url
        time.sleep(1)


def _probe(config: Config, credentials: Credentials) -> tuple[str, dict[str, Any] | None]:
    """Return a URL of the node, and its view of the cluster. The view is None if no URL responds."""
    # Behind NAT, a machine may not reach its own public address. A reverse proxy has a certificate from another CA.
    urls = [*config.public_url.split(","), f"https://localhost:{addresses.split(config.api_listen)[1]}"]
    if not addresses.is_wildcard(config.api_listen):
        urls.append(f"https://{config.api_listen}")
    refusal = None
    for url in urls:
        status = http_probe.cluster_status(url, seconds=10, credentials=credentials)
        if status is not None and status["nodes"]:
            return url, status
        refusal = refusal or status
    return urls[0], refusal
