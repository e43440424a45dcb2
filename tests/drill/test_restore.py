"""The backup timer fires, and its file restores the cluster on the same machines: part of `make drill`."""

from __future__ import annotations

from tests.drill.conftest import MAIN_SITE, MARKS
from tests.drill.steps import Step

pytestmark = MARKS

#: The hosts share the clock of this machine, so the timer's time moves instead.
ADVANCE_TIMER = """
systemctl is-active raftq-backup.timer
sudo mkdir -p /run/systemd/system/raftq-backup.timer.d
printf '[Timer]\\nOnCalendar=%s\\nRandomizedDelaySec=0\\nAccuracySec=1\\n' "$(date -d '3 seconds' '+%F %T')" |
  sudo tee /run/systemd/system/raftq-backup.timer.d/now.conf
sudo systemctl daemon-reload
"""


def test_a_nightly_backup_restores_the_cluster(drill):
    servers = drill.network.servers
    drill.network.add(*MAIN_SITE)
    for step in (Step.SET_UP, Step.CREATE_QUEUE, Step.SCHEDULE_BACKUPS):
        drill.run(step.script)
    servers["10.0.0.1"].run(ADVANCE_TIMER)
    drill.wait_for_log("10.0.0.1", "saved cluster orders", "-u raftq-backup")
    [file] = (servers["10.0.0.1"].disk / "var/backups/raftq").glob("[1-7]")
    drill.run(f"umask 077; ssh 10.0.0.1 sudo cat /var/backups/raftq/{file.name} > backup.raftq")

    for server in servers.values():
        server.run("sudo systemctl stop raftq")
    assert drill.run(Step.RESTORE.script).count("disable raftq.service") == 3
    assert "hello" in drill.run("source orders-2/client.env; raftq lease orders.paid --token-file shop.token")
