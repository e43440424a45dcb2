"""An operator's mistakes, and what we assume of systemd and OpenSSH: part of `make drill`."""

import pytest

from raftq.node.exit_codes import Exit
from raftq.node.local.polling import wait_until
from tests.drill.conftest import MAIN_SITE
from tests.drill.steps import Step

pytestmark = [pytest.mark.drill, pytest.mark.timeout(1800)]

SSH_CONFIG = """
RemoteCommand tmux attach
RequestTTY force
Host queue1
HostName 10.0.0.1
"""
WORKER = """
import logging
from raftq import Worker

worker = Worker()

@worker.handler("thread")
def in_thread(body: str):
    print("printed in a thread")
    logging.warning("a warning of a handler")

@worker.handler("process", process=True)
def in_process(body: str):
    print("printed in a process")
"""


def test_mishaps(drill):
    drill.network.add(*MAIN_SITE)
    set_up_at_the_third_attempt(drill)
    change_the_addresses(drill)
    update_an_old_unit(drill)
    boot_before_the_address_exists(drill)
    read_the_journal_of_a_worker(drill)
    fail_without_a_restart_loop(drill)


def set_up_at_the_third_attempt(drill):
    servers = drill.network.servers
    drill.run("cat >> .ssh/config; raftq setup create orders n1=queue1 n2=10.0.0.2 n3=10.0.0.3", SSH_CONFIG)
    servers["10.0.0.3"].ip("rule add sport 8701 blackhole")
    output = drill.attempt("raftq setup deploy orders")
    assert "this computer cannot resolve queue1" in output
    assert "n2 cannot resolve queue1" in output
    assert "the peer port of n3 (10.0.0.3:8701) is closed to n1" in output
    assert "peer port of n2" not in output
    assert not any((server.disk / "etc/raftq").exists() for server in servers.values())
    servers["10.0.0.3"].ip("rule delete sport 8701 blackhole")

    drill.run("raftq setup deploy orders --no-start --skip n2,n3; mv orders first")
    servers["10.0.0.1"].run("sudo systemctl enable --now raftq")
    drill.wait_for_log("10.0.0.1", '"started"')
    drill.run(Step.SET_UP.script.replace("deploy orders", "deploy orders --move-aside"))
    assert (servers["10.0.0.1"].disk / "var/lib/raftq.orders/data.mdb").exists()


def change_the_addresses(drill):
    deploy, first = "raftq setup deploy orders --replace-settings", drill.network.servers["10.0.0.1"]
    drill.run("sed -i s/0.0.0.0:7701/10.0.0.77:7701/ orders/n1/raftq.toml")
    assert "cannot listen on 10.0.0.77:7701" in drill.attempt(deploy)
    first.ip("address add 10.0.0.77/8 dev eth0")
    assert "previous settings again" in drill.attempt(deploy)
    drill.run(f"sed -i 's/10.0.0.77/10.0.0.1/; s/:7701/:7702/' orders/*/raftq.toml\n{deploy}")
    assert drill.run('echo -n "$RAFTQ_URL"').split(",") == [f"https://{address}:7702" for address in MAIN_SITE]


def update_an_old_unit(drill):
    server, starts = drill.network.servers["10.0.0.1"], drill.starts()
    server.run("sudo sed -i '/^Environment/d; s/=always/=on-failure/' /etc/systemd/system/raftq.service")
    server.run("sudo systemctl daemon-reload")
    assert "update /etc/systemd/system/raftq.service" in drill.run("raftq setup deploy orders")
    assert drill.starts() == starts
    server.run("sudo systemctl kill --signal HUP raftq")
    wait_until(lambda: drill.starts() == starts + 1, 120, "the restart after SIGHUP")


def boot_before_the_address_exists(drill):
    server = drill.network.servers["10.0.0.1"]
    server.power_off()
    server.power_on()
    drill.wait_for_log("10.0.0.1", "waiting until this machine has the address 10.0.0.1:7702", "-u raftq -p warning")
    drill.network.connect("10.0.0.1")
    drill.wait_for_log("10.0.0.1", '"ready"')
    assert '"level": "info"' not in drill.journal("10.0.0.1", "-u raftq -p warning")


def read_the_journal_of_a_worker(drill):
    server = drill.network.servers["10.0.0.2"]
    server.run("cat > tasks.py", WORKER)
    for name in ("ca.crt", "client.env"):
        server.run(f"mkdir -p orders; cat > orders/{name}", (drill.folder / name).read_text())
    drill.run("for queue in thread process; do raftq queues create $queue; raftq enqueue $queue hello; done")
    server.run("sudo systemd-run -u worker --uid=ann -d sh -c '. orders/client.env; exec raftq worker tasks:worker'")
    for place in ("thread", "process"):
        drill.wait_for_log("10.0.0.2", f"printed in a {place}", "-u worker")
    drill.wait_for_log("10.0.0.2", "a warning of a handler", "-u worker -p warning")


def fail_without_a_restart_loop(drill):
    server = drill.network.servers["10.0.0.3"]
    server.run("echo nonsense | sudo tee -a /etc/raftq/raftq.toml; sudo systemctl restart raftq")
    drill.wait_for_log("10.0.0.3", "raftq.toml is not TOML", "-u raftq -p err")
    wait_until(lambda: server.attempt("systemctl is-failed raftq").returncode == 0, 120, "the failure")
    state = server.run("systemctl show -p NRestarts -p ExecMainStatus raftq")
    assert set(state.split()) == {"NRestarts=0", f"ExecMainStatus={Exit.CONFIG:d}"}
