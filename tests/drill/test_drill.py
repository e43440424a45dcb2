"""The life of a cluster under load, with the manual's commands as printed: `make drill`.

The hosts have real systemd, sshd, TLS and tokens, and the operator is an ordinary user with sudo.
"""

import re
import shlex
import sys
from datetime import UTC, datetime

import pytest

from raftq.node.local.polling import wait_until
from tests.drill.conftest import MAIN_SITE, SECOND_SITE
from tests.drill.steps import Step

pytestmark = [pytest.mark.drill, pytest.mark.timeout(1800)]

COMMANDS_MAX = 5
READ_ALL = """
from raftq import Client
with Client() as client:
    while messages := client.lease("orders.paid", max=1000, lease_seconds=600):
        print(*(message.body for message in messages))
"""


def set_up(drill):
    output = drill.task("set up three machines", Step.SET_UP.script)
    assert (output.count("create the user raftq"), "warning" in output) == (3, False)
    [first] = re.findall(r"rq_([^_]+)_", (drill.folder / "client.env").read_text())
    drill.run(Step.REPLACE_FIRST_TOKEN.script.replace("FIRST-ID", first))
    drill.run(Step.CREATE_QUEUE.script)


def maintain(drill):
    drill.task("add a standby", Step.ADD_STANDBY.script)
    assert drill.members() == {"n1": "voter", "n2": "voter", "n3": "voter", "dr1": "standby"}
    drill.task("back up every night", Step.SCHEDULE_BACKUPS.script)
    assert "saved cluster orders" in drill.backup_on("10.0.0.2")
    assert "dr1 does not vote" in drill.backup_on("10.9.0.1")

    installed = drill.network.servers["10.9.0.1"].disk / "etc/raftq"
    before = {name: (installed / name).read_text() for name in ("dr1.crt", "secret", "ca.crt")}
    drill.task("renew the certificates", Step.RENEW_CERTIFICATES.script)
    assert before["dr1.crt"] != (installed / "dr1.crt").read_text() == (drill.folder / "dr1/dr1.crt").read_text()
    drill.task("rotate the secret", Step.ROTATE_SECRET.script)
    assert before["secret"] != (installed / "secret").read_text() == (drill.folder / "secret").read_text()
    assert "dr1     single" in drill.run("raftq secret status orders/secret")

    assert "all nodes trust the new CA" in drill.run(Step.TRUST_NEW_CA.script)
    drill.run(Step.USE_NEW_CA.script)
    drill.run(Step.REMOVE_OLD_CA.script)
    assert before["ca.crt"] not in (installed / "ca.crt").read_text()
    assert drill.starts() == 4, "none of these tasks restarts a node"

    drill.run('sed -i \'s/"1d"/"2d"/\' orders/*/raftq.toml\nraftq setup deploy orders --replace-settings')
    assert drill.starts() == 8


def rehearse(drill):
    drill.fail_over(Step.FAIL_OVER.script.replace(" --stop-old-site", ""))
    assert "--from dr1" in drill.attempt("raftq setup deploy orders")
    drill.task("end a rehearsal", Step.END_REHEARSAL.script)
    assert drill.members()["dr1"] == "standby"


def test_the_life_of_a_cluster(drill):
    network = drill.network
    network.add(*MAIN_SITE, *SECOND_SITE)
    set_up(drill)
    with drill.load(ends_with_outage=True):
        maintain(drill)
        rehearse(drill)
        for address in MAIN_SITE:
            network.servers[address].power_off()
    before_loss = dict(drill.acknowledged)
    wait_until(lambda: "failover" in drill.attempt("raftq why"), 120, "raftq why to name the runbook")

    output = drill.fail_over(Step.FAIL_OVER.script)
    point = datetime.fromisoformat(re.search(r"before\s+(\S+ \S+) UTC", output)[1]).replace(tzinfo=UTC).timestamp()
    may_be_lost = {number for number, at in before_loss.items() if at >= point}
    assert len(may_be_lost) < len(before_loss) / 2
    with drill.load():
        drill.task("grow back to three nodes", Step.GROW_BACK.script)
        assert drill.members() == dict.fromkeys(["dr1", "dr2", "dr3"], "voter")
        assert "saved cluster recovered-" in drill.backup_on("10.9.0.1")

    with drill.load():
        for address in MAIN_SITE:
            network.power_on(address)
        for address in MAIN_SITE:
            wait_until(lambda address=address: is_replaced(drill, address), 120, f"{address} to stop serving")
        drill.task("fail back", Step.FAIL_BACK.script)
    assert drill.members() == dict.fromkeys(["n1", "n2", "n3"], "voter") | dict.fromkeys(
        ["dr1", "dr2", "dr3"], "standby"
    )
    assert drill.run('echo "$RAFTQ_URL"').split(",")[0] == "https://10.0.0.1:7701"
    assert (network.servers["10.0.0.1"].disk / "var/lib/raftq.orders/data.mdb").exists()
    assert "saved cluster recovered-" in drill.backup_on("10.0.0.1")

    read_all = f"source orders/client.env; {shlex.join([sys.executable, '-c', READ_ALL])}"
    stored = drill.computer.run(read_all).split()
    lost = drill.acknowledged.keys() - set(stored)
    assert lost <= may_be_lost
    assert len(stored) == len(set(stored))
    assert max(commands for _, commands, _ in drill.tasks) <= COMMANDS_MAX
    report = [f"{name:26}{commands:9}{seconds:9.0f}" for name, commands, seconds in drill.tasks]
    summary = f"{len(drill.acknowledged):,} enqueues, none failed; {len(lost)} after the recovery point were lost"
    sys.stdout.write("\n".join(["", f"{'task':26} commands  seconds", *report, summary, ""]))


def is_replaced(drill, address):
    request = ["curl", "--silent", "--cacert", "orders/ca.crt", f"https://{address}:7701/readyz"]
    return "replaced" in drill.computer.attempt(shlex.join(request)).stdout
