"""The operator of the drill, with a computer and a network."""

import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftq.node.local.polling import wait_until
from tests.drill.hosts import PATH, PROGRAMS, Network

MAIN_SITE, SECOND_SITE = ("10.0.0.1", "10.0.0.2", "10.0.0.3"), ("10.9.0.1", "10.9.0.2", "10.9.0.3")
IMPORT_ALL = """
import importlib, pkgutil, raftq.cli, raftq.node
for package in (raftq.cli, raftq.node):
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        if not module.name.endswith("__main__"):
            importlib.import_module(module.name)
"""


class Drill:
    def __init__(self, network):
        self.network, self.computer = network, network.computer
        self.folder = network.computer.disk / "home/ann/orders"
        #: Task, number of commands, and seconds.
        self.tasks = []
        #: The time at which each message was acknowledged.
        self.acknowledged = {}
        self._loads = 0

    def run(self, script, typed=""):
        """Run commands in the operator's shell."""
        output = self.computer.run(f"test ! -e orders || source orders/client.env\n{script}", typed)
        sys.stdout.write(f"{re.sub(r'(?m)^(?=.)', '$ ', script.strip())}\n{output}")
        return output

    def attempt(self, script):
        done = self.computer.attempt(f"source orders/client.env\n{script}")
        sys.stdout.write(f"$ {script}\n{done.stdout}")
        return done.stdout

    def task(self, name, script):
        started = time.monotonic()
        output = self.run(script)
        self.tasks.append((name, len(script.strip().splitlines()), time.monotonic() - started))
        return output

    def members(self):
        rows = re.findall(
            r"^(\w+) +\S+ +(leader|follower|standby|learner|\S+) .* (?:safe|not now)$",
            self.run("raftq cluster"),
            re.MULTILINE,
        )
        return {node: "voter" if role in ("leader", "follower") else role for node, role in rows}

    def journal(self, address, options="-u raftq"):
        return self.network.servers[address].run(f"sudo journalctl --sync; sudo journalctl --output=cat {options}")

    def wait_for_log(self, address, text, options="-u raftq"):
        """Wait until the journal of the current boot has the text."""
        follow = f"sudo timeout 120 journalctl --boot --follow --lines=all --output=cat {options} 2>&1"
        found = self.network.servers[address].attempt(f"grep -qF {shlex.quote(text)} <(exec {follow})")
        assert found.returncode == 0, self.journal(address, options)

    def starts(self):
        return sum(self.journal(address).count('"event": "started"') for address in self.network.servers)

    def backup_on(self, address):
        since = time.time()
        self.run(f"ssh {address} sudo systemctl start raftq-backup")
        return self.journal(address, f"-u raftq-backup --since=@{since:.6f}")

    def fail_over(self, script):
        return self.run(shlex.join(["ssh", SECOND_SITE[0], f"set -e; {script}"]), "dr1\n")

    @contextmanager
    def load(self, *, ends_with_outage=False):
        """Run a producer. No enqueue may fail."""
        self._loads += 1
        log = self.computer.disk.with_name(f"load{self._loads}")
        program = shlex.join([sys.executable, str(Path(__file__).with_name("load.py")), str(self._loads * 1_000_000)])
        script = f"source orders/client.env; echo $$ > load.pid; RAFTQ_TOKEN=$(cat shop.token) exec {program}"
        with log.open("w") as out:
            producer = subprocess.Popen(
                self.computer.command(script), env={"PATH": PATH}, stdin=subprocess.PIPE, stdout=out
            )
        try:
            wait_until(log.read_text, 120, "the first enqueue")
            yield
        finally:
            if ends_with_outage:  # the last enqueue would wait for its timeout
                self.computer.run("kill $(cat load.pid)")
            producer.stdin.close()
            code = producer.wait()
        assert code == 0 or ends_with_outage
        results = [line.split() for line in log.read_text().splitlines()]
        assert {outcome for _, _, outcome in results} == {"ok"}
        self.acknowledged |= {number: float(at) for number, at, _ in results}


@pytest.fixture
def drill(tmp_path):
    assert os.geteuid() == 0, "the drill creates namespaces, so it needs root"
    missing = [program for program in PROGRAMS if shutil.which(program, path=PATH) is None]
    assert not missing, "Debian: apt-get install debootstrap systemd-container iproute2"
    # The hosts cannot write bytecode, and would compile raftq and its dependencies in each of their processes.
    subprocess.run([sys.executable, "-c", IMPORT_ALL], env={}, check=True)
    network = Network(tmp_path)
    try:
        network.start()
        yield Drill(network)
    finally:
        network.close()
    assert [line for host in network.servers.values() for line in host.defects] == []
