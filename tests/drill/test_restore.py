"""The backup timer fires, and its file restores the cluster on the same machines: part of `make drill`."""

import pytest

from raftq.node.local.polling import wait_until
from tests.drill.conftest import MAIN_SITE
from tests.drill.steps import Step

pytestmark = [pytest.mark.drill, pytest.mark.timeout(1800)]

#: The hosts share the clock of this machine, so the timer's time moves instead.
ADVANCE_TIMER = """
systemctl is-active raftq-backup.timer
sudo mkdir -p /run/systemd/system/raftq-backup.timer.d
printf '[Timer]\\nOnCalendar=%s\\nRandomizedDelaySec=0\\nAccuracySec=1\\n' "$(date -d '3 seconds' '+%F %T')" |
  sudo tee /run/systemd/system/raftq-backup.timer.d/now.conf
sudo systemctl daemon-reload
"""
#: Opening a pipe that has no reader blocks, as a write to a hanging disk does.
HANG_BACKUP = """
for day in 1 2 3 4 5 6 7; do sudo -u raftq mkfifo /var/backups/raftq/$day.raftq-lock; done
sudo sed -i s/TimeoutStartSec=6h/TimeoutStartSec=5s/ /etc/systemd/system/raftq-backup.service
sudo systemctl daemon-reload
sudo systemctl start raftq-backup || systemctl show -P Result raftq-backup
"""
#: Only the node's process sees the later time.
ADVANCE_NODE_CLOCK = """
sudo mkdir -p /opt/later /run/systemd/system/raftq.service.d
echo 'import time; now = time.time; time.time = lambda: now() + 28 * 3600' | sudo tee /opt/later/sitecustomize.py
printf '[Service]\\nEnvironment=PYTHONPATH=/opt/later\\n' | sudo tee /run/systemd/system/raftq.service.d/later.conf
sudo systemctl daemon-reload
sudo systemctl restart raftq
"""


def wait_for_missed_backups(drill, count):
    def reported():
        output = drill.attempt("source orders-2/client.env; raftq why")
        return output.count("(missed-backup)") == count

    wait_until(reported, 120, f"{count} missed backups")


def revoke_and_replace_the_backup_token(drill):
    drill.run("source orders-2/client.env; raftq tokens revoke $(cut -d_ -f2 orders-2/backup.token)")
    for server in drill.network.servers.values():
        server.run(ADVANCE_NODE_CLOCK)
    wait_for_missed_backups(drill, 3)
    drill.network.servers["10.0.0.3"].run(ADVANCE_TIMER)
    drill.wait_for_log("10.0.0.3", "revoked", "-u raftq-backup")

    drill.run("raftq setup deploy orders-2")
    assert "saved cluster orders-2" in drill.backup_on("10.0.0.3")
    wait_for_missed_backups(drill, 2)  # only a backup ends the report, and a deployment does not


def test_a_nightly_backup_restores_the_cluster(drill):
    servers = drill.network.servers
    drill.network.add(*MAIN_SITE)
    for step in (Step.SET_UP, Step.CREATE_QUEUE, Step.SCHEDULE_BACKUPS):
        drill.run(step.script)
    servers["10.0.0.1"].run(ADVANCE_TIMER)
    drill.wait_for_log("10.0.0.1", "saved cluster orders", "-u raftq-backup")
    assert "ago, n2 none yet, n3 none yet" in drill.run("raftq setup status orders")
    for step in (Step.CREATE_BACKUP_KEY, Step.COPY_BACKUP, Step.DECRYPT_BACKUP):
        drill.run(step.script)

    for server in servers.values():
        server.run("sudo systemctl stop raftq")
    output = drill.run(Step.RESTORE.script)
    assert (output.count("disable raftq.service"), output.count("revoke the old backup token")) == (3, 1)
    assert "hello" in drill.run("source orders-2/client.env; raftq lease orders.paid --token-file shop.token")
    servers["10.0.0.2"].run(ADVANCE_TIMER)
    drill.wait_for_log("10.0.0.2", "saved cluster orders-2", "-u raftq-backup")
    for address in MAIN_SITE:
        servers[address].run("systemctl is-active raftq-backup.timer")
        assert "saved cluster orders-2" in drill.backup_on(address)
    assert drill.run("raftq setup status orders-2").count(" ago") == 4

    revoke_and_replace_the_backup_token(drill)

    assert "timeout" in servers["10.0.0.1"].run(HANG_BACKUP)
    drill.run("raftq setup deploy orders-2 --no-nightly-backups")
    assert "inactive" in servers["10.0.0.2"].run("systemctl show -P ActiveState raftq-backup.timer")
    assert "nightly backups: off" in drill.run("raftq setup status orders-2")
