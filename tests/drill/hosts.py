"""Hosts that boot systemd with systemd-nspawn, on a network of their own. They need root.

Each host is an overlay on a cached debootstrap root, and writes only to a folder of the test. It runs the raftq and the
Python of this checkout, so the root has the same release of Debian or Ubuntu as this machine.
"""

import os
import platform
import shlex
import subprocess
import sys
import tempfile
import zlib
from pathlib import Path

from raftq.common import defects
from raftq.node.local.polling import wait_until
from tests.docs.blocks import ROOT

PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
PROGRAMS = ("debootstrap", "systemd-nspawn", "ip", "unshare", "nsenter", "findmnt")
_PACKAGES = "systemd,systemd-sysv,dbus,openssh-server,sudo,iproute2,curl,python3,python3-venv,age"
_CACHE = Path("/var/cache/raftq-drill")
_FOLDERS = (sys.base_prefix, sys.prefix, str(ROOT))
#: If a folder is a link, as those of pyenv can be, programs need it under both names.
_SHARED = sorted({*_FOLDERS, *map(os.path.realpath, _FOLDERS)} - {"/usr"})


def _links_to_python():
    """Yield a command for each link between the environment and its Python that no shared folder has."""
    link = Path(sys.executable)
    while link.is_symlink():
        if not any(map(link.is_relative_to, _SHARED)):
            in_host = Path("/run/root", link.relative_to("/"))
            yield shlex.join(["mkdir", "-p", str(in_host.parent)])
            yield shlex.join(["ln", "-sf", str(link.resolve()), str(in_host)])
        link = link.parent / link.readlink()


#: Bash is the first process of a PID namespace around the host. When its input ends, the kernel kills all others.
_BOOT = f"""
umask 022
mount -t tmpfs -o mode=755 none /run
mount -t tmpfs none /sys/fs/cgroup
mount -t cgroup2 none /sys/fs/cgroup
mkdir -p /run/root "$DISK" "$DISK.work"
mount -t overlay -o "lowerdir=$IMAGE,upperdir=$DISK,workdir=$DISK.work" none /run/root
ln -sf {shlex.quote(str(Path(sys.executable).parent / "raftq"))} /run/root/usr/local/bin/
{"; ".join(_links_to_python())}
test -e /run/root/home/ann || chroot /run/root sh -ec "$PREPARE"
ip link set lo up
systemd-nspawn --boot --directory=/run/root --machine=host --register=no --keep-unit --console=read-only \
  --link-journal=no --resolv-conf=off --timezone=off {shlex.join(f"--bind-ro={path}" for path in _SHARED)} &
cat
exit
"""
_PREPARE = """
chmod 755 /root  # this Python may be installed there
echo host > /etc/hostname
echo '127.0.0.1 localhost host' > /etc/hosts
: > /etc/resolv.conf
rm -f /etc/systemd/system/timers.target.wants/*
echo 'KexAlgorithms curve25519-sha256' > /etc/ssh/ssh_config  # the default takes much more CPU time
useradd --create-home --shell /bin/bash --password '*' ann
install -d -m 700 -o ann /home/ann /home/ann/.ssh
echo 'ann ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/ann
"""
_NEW_COMPUTER = """
ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519
printf 'StrictHostKeyChecking accept-new\\nBatchMode yes\\nLogLevel error\\n' > .ssh/config
cat .ssh/id_ed25519.pub
"""


def system_image() -> Path:
    """Return the root of a minimal system. The first call downloads it."""
    release = platform.freedesktop_os_release()["VERSION_CODENAME"]
    image = _CACHE / f"{release}-{zlib.crc32(_PACKAGES.encode()):08x}"
    if not image.exists():
        _CACHE.mkdir(mode=0o700, exist_ok=True)
        staged = Path(tempfile.mkdtemp(dir=_CACHE))
        command = ["debootstrap", "--variant=minbase", f"--include={_PACKAGES}", release, staged]
        subprocess.run(command, env=os.environ | {"PATH": PATH}, check=True)
        staged.rename(image)
    return image


def _own_cgroup() -> Path:
    mounts = subprocess.check_output(["findmnt", "--list", "-n", "-t", "cgroup2", "-o", "TARGET"], text=True)
    [own] = (line for line in Path("/proc/self/cgroup").read_text().splitlines() if line.startswith("0::"))
    return Path(mounts.split()[0], own.removeprefix("0::/"))


class Host:
    """A host that is on until `power_off`, or until the test's process ends. Commands run as the user ann."""

    def __init__(self, disk: Path) -> None:
        #: Has the files that the host has written.
        self.disk = disk
        self._cgroup = _own_cgroup() / f"raftq-drill-{os.getpid()}-{disk.name}"
        self._process: subprocess.Popen[bytes] | None = None
        #: The defects that raftq has logged, as of the last `power_off`.
        self.defects: list[str] = []

    def power_on(self) -> None:
        env = {"PATH": PATH, "DISK": str(self.disk), "IMAGE": str(system_image()), "PREPARE": _PREPARE}
        self._cgroup.mkdir()
        in_cgroup = ("sh", "-ec", 'echo $$ > "$0"; exec "$@"', self._cgroup / "cgroup.procs")
        unshare = ("unshare", "--cgroup", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child")
        with Path(f"{self.disk}.console").open("a") as console:
            self._process = subprocess.Popen(
                [*in_cgroup, *unshare, "bash", "-ec", _BOOT],
                env=env,
                stdin=subprocess.PIPE,
                stdout=console,
                stderr=console,
            )
        wait_until(self._has_booted, 60, f"the boot in {console.name}")

    def _has_booted(self) -> bool:
        return (
            bool(self.pid)
            and Path(f"/proc/{self.pid}/root/run/sshd.pid").exists()
            and (self.attempt("systemctl is-active multi-user.target").returncode == 0)
        )

    def power_off(self) -> None:
        if self._process is not None:
            self.defects += defects.in_log(self.attempt("sudo journalctl --boot --output=cat --unit='raftq*'").stdout)
            self._process.communicate()
            self._process = None
            for cgroup, _, _ in os.walk(self._cgroup, topdown=False):
                Path(cgroup).rmdir()

    @property
    def pid(self) -> str:
        """The process id of the host's systemd, or "" before it has started."""
        file = self._cgroup / "payload/init.scope/cgroup.procs"
        return file.read_text().partition("\n")[0] if file.exists() else ""

    def command(self, script: str) -> list[str]:
        as_ann = ("setpriv", "--reuid=ann", "--regid=ann", "--init-groups", "--reset-env")
        shell = ("bash", "-euo", "pipefail", "-c", f"cd\n{script}")
        return ["nsenter", f"--target={self.pid}", "--mount", "--uts", "--ipc", "--net", "--pid", *as_ann, *shell]

    def attempt(self, script: str, typed: str = "") -> subprocess.CompletedProcess[str]:
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "timeout": 400}
        return subprocess.run(self.command(script), env={"PATH": PATH}, input=typed, check=False, **options)

    def run(self, script: str, typed: str = "") -> str:
        done = self.attempt(script, typed)
        assert done.returncode == 0, f"{script}\n{done.stdout}"
        return done.stdout

    def ip(self, *commands: str) -> None:
        """Configure the host's network from outside, with commands of ip(8)."""
        command = ["nsenter", f"--target={self.pid}", "--net", "ip", "-batch", "-"]
        subprocess.run(command, env={"PATH": PATH}, input="\n".join(commands), text=True, check=True)


class Network:
    """The operator's computer, which has the switch, and the servers by their addresses."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._cables, self._public_key = folder, 0, ""
        self.computer = Host(folder / "computer")
        self.servers: dict[str, Host] = {}

    def start(self) -> None:
        self.computer.power_on()
        self.computer.ip(
            "link add switch address 02:00:0a:00:00:64 type bridge",
            "address add 10.0.0.100/8 dev switch",
            "link set switch up",
        )
        self._public_key = self.computer.run(_NEW_COMPUTER)

    def add(self, *addresses: str) -> None:
        for address in addresses:
            server = self.servers[address] = Host(self._folder / address)
            self.power_on(address)
            server.run("cat > .ssh/authorized_keys", self._public_key)

    def power_on(self, address: str) -> None:
        self.servers[address].power_on()
        self.connect(address)

    def connect(self, address: str) -> None:
        server, self._cables = self.servers[address], self._cables + 1
        cable, mac = f"cable{self._cables}", "02:00:" + ":".join(f"{int(part):02x}" for part in address.split("."))
        self.computer.ip(
            f"link add {cable} type veth peer name eth0 address {mac} netns {server.pid}",
            f"link set {cable} master switch up",
        )
        server.ip(f"address add {address}/8 dev eth0", "link set eth0 up")

    def close(self) -> None:
        for host in (*self.servers.values(), self.computer):
            host.power_off()
