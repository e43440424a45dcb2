"""Hosts made of network, mount and PID namespaces, on a network of their own. They need root.

A host sees the programs of this machine. What it writes to /etc, /var, /home, /root, /run and /tmp goes to a
folder of the test, so users and ssh keys exist only there.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

from tests.docs.blocks import ROOT

PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
PROGRAMS = ("sshd", "ssh", "ssh-keygen", "sudo", "ip", "unshare", "nsenter", "useradd", "curl")
_PRIVATE = ("/var/lib", "/var/log", "/var/backups", "/home", "/root", "/tmp", "/usr/local/sbin")
#: The user raftq must be able to run this Python, although it may be in a private home folder.
_SHARED = sorted(
    {path for path in map(os.path.realpath, (sys.base_prefix, sys.prefix, ROOT)) if path.startswith(_PRIVATE)}
)

_NAMESPACES = {"net": "net", "mount": "mnt", "pid": "pid_for_children"}

_MOUNT = f"""
umask 022
mount -t tmpfs -o mode=755 none /run
mkdir -p /run/disk /run/sshd /run/systemd/system
mount --bind "$DISK" /run/disk
cd /run/disk
mkdir -p etc etc.work
mount -t overlay -o lowerdir=/etc,upperdir=etc,workdir=etc.work none /etc
shared=({shlex.join(_SHARED)})
for n in "${{!shared[@]}}"; do mkdir /run/shared$n; mount --bind "${{shared[n]}}" /run/shared$n; done
for folder in {shlex.join(_PRIVATE)}; do mkdir -p ".$folder"; mount --bind ".$folder" "$folder"; done
chmod 1777 /tmp
for n in "${{!shared[@]}}"; do mkdir -p "${{shared[n]}}"; mount --bind -o ro /run/shared$n "${{shared[n]}}"; done
ln -sf {shlex.quote(str(Path(sys.executable).parent / "raftq"))} /usr/local/sbin/
printf '#!/bin/sh\\nexec %q -IS %q "$@"\\n' {shlex.quote(sys.executable)} \
  {shlex.quote(str(Path(__file__).resolve().with_name("systemctl.py")))} > /usr/local/sbin/systemctl
chmod 755 /usr/local/sbin/systemctl
ip link set lo up
"""
_NEW_SERVER = """
rm -rf /etc/raftq /etc/systemd/system/raftq*
! id raftq 2>/dev/null || userdel --force raftq
id ann 2>/dev/null || useradd --password '*' ann
install -d -o ann /home/ann /home/ann/.ssh
echo "$PUBLIC_KEY" > /home/ann/.ssh/authorized_keys
printf 'Defaults !fqdn, secure_path=%s\\nann ALL=(ALL) NOPASSWD: ALL\\nroot ALL=(ALL) ALL\\n' "$PATH" > /etc/sudoers
printf '127.0.0.1 localhost %s\\n' "$(uname -n)" > /etc/hosts
ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/drill_key
printf 'HostKey /etc/ssh/drill_key\\nPasswordAuthentication no\\n' > /etc/ssh/sshd_config
"""
_NEW_COMPUTER = """
mkdir -m 700 /root/.ssh
ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519
printf 'User ann\\nStrictHostKeyChecking accept-new\\nBatchMode yes\\n' > /root/.ssh/config
echo 'KexAlgorithms curve25519-sha256' > /etc/ssh/ssh_config
ip link add switch type bridge
ip address add 10.0.0.100/8 dev switch
ip link set switch up
"""


class Host:
    """A host that is on until `power_off`, or until the test's process ends."""

    def __init__(self, disk: Path) -> None:
        self.disk = disk
        disk.mkdir()
        self._process: subprocess.Popen[str] | None = None

    def power_on(self) -> None:
        # Bash is the first process, and reaps orphans while it waits for the end of its input.
        namespaces = ("--net", "--mount", "--propagation=private", "--pid", "--fork", "--mount-proc", "--kill-child")
        self._process = subprocess.Popen(
            ["unshare", *namespaces, "bash", "-ec", f"{_MOUNT}\necho up\ncat\nexit"],
            env={"PATH": PATH, "DISK": str(self.disk)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert self._process.stdout.readline() == "up\n", "the host did not start"

    def power_off(self) -> None:
        """End the first process, after which the kernel kills all others."""
        if self._process is not None:
            self._process.communicate()
            self._process = None

    @property
    def pid(self) -> int:
        return self._process.pid

    def command(self, script: str) -> list[str]:
        namespaces = [f"--{kind}=/proc/{self.pid}/ns/{name}" for kind, name in _NAMESPACES.items()]
        return ["nsenter", *namespaces, "bash", "-euo", "pipefail", "-c", f"cd /root\n{script}"]

    def attempt(self, script: str, typed: str = "", **variables: str) -> subprocess.CompletedProcess[str]:
        env = {"PATH": PATH, "HOME": "/root"} | variables
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "timeout": 400}
        return subprocess.run(self.command(script), env=env, input=typed, check=False, **options)

    def run(self, script: str, typed: str = "", **variables: str) -> str:
        done = self.attempt(script, typed, **variables)
        assert done.returncode == 0, f"{script}\n{done.stdout}"
        return done.stdout


class Network:
    """The operator's computer, which has the switch, and the servers by their addresses."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._cables = folder, 0
        self.computer = Host(folder / "computer")
        self.servers: dict[str, Host] = {}

    def start(self, *addresses: str) -> None:
        self.computer.power_on()
        public_key = self.computer.run(f"{_NEW_COMPUTER}cat /root/.ssh/id_ed25519.pub").strip()
        for address in addresses:
            server = self.servers[address] = Host(self._folder / address)
            server.power_on()
            server.run(_NEW_SERVER, PUBLIC_KEY=public_key)
            self._connect(address)

    def power_on(self, address: str) -> None:
        self.servers[address].power_on()
        self._connect(address)

    def close(self) -> None:
        for host in (*self.servers.values(), self.computer):
            host.power_off()

    def _connect(self, address: str) -> None:
        server, self._cables = self.servers[address], self._cables + 1
        cable, mac = f"cable{self._cables}", "02:00:" + ":".join(f"{int(part):02x}" for part in address.split("."))
        script = f"""
            ip link add {cable} type veth peer name eth0 address {mac} netns {server.pid}
            ip link set {cable} master switch up"""
        in_network = ["nsenter", f"--net=/proc/{self.computer.pid}/ns/net", "sh", "-ec", script]
        subprocess.run(in_network, env=os.environ | {"PATH": PATH}, check=True)
        server.run(f'ip address add {address}/8 dev eth0; ip link set eth0 up; "$(command -v sshd)"; systemctl boot')
