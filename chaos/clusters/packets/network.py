"""Creates a network namespace for each host, and connects them through the router process.

A namespace has only loopback and one tun device, so no packet can leave. It has no name, and disappears with its last
process. A namespace belongs to a thread, and new threads, processes and sockets inherit it.
"""

import fcntl
import os
import shutil
import struct
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import msgspec

from raftq.chaos.clusters.cluster import Unsupported
from raftq.chaos.clusters.packets import router
from raftq.chaos.clusters.packets.router import Link

_TUN: Final = Path("/dev/net/tun")
_OWN_NAMESPACE: Final = Path("/proc/thread-self/ns/net")
_TUNSETIFF: Final = 0x400454CA
_IFF_TUN: Final = 0x0001
_IFF_NO_PI: Final = 0x1000
_NEEDS: Final = "a network of real packets needs Linux, root, /dev/net/tun, and the program ip of iproute2"
#: The route fixes Linux's default congestion control, because others react very differently to loss. The long queue
#: keeps the device from dropping packets while the router waits for the CPU.
_IP_COMMANDS: Final = """\
link set lo up
address add {address}/32 dev eth0
address add {direct_address}/32 dev eth0
link set eth0 up mtu {mtu} txqueuelen 20000
route add {subnet} dev eth0 src {address} congctl cubic
"""


def why_unavailable() -> str | None:
    is_available = _TUN.exists() and os.geteuid() == 0 and shutil.which("ip")
    return None if is_available else _NEEDS


class PacketNetwork:
    def __init__(self, hosts: Sequence[str]) -> None:
        self._hosts = hosts
        self._namespaces: dict[str, int] = {}
        self._router: subprocess.Popen[bytes] | None = None

    def address(self, host: str, *, direct: bool = False) -> str:
        """Return the host's IP address. Packets to and from the `direct` one meet no fault."""
        return router.address(self._hosts.index(host), direct=direct)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Create the hosts, with perfect links. Raises Unsupported."""
        if why := why_unavailable():
            raise Unsupported(why)

        with ExitStack() as resources:
            try:
                devices = [self._create_host(host, resources) for host in self._hosts]
            except (OSError, subprocess.CalledProcessError) as error:
                raise Unsupported(f"{_NEEDS}: {error}") from error

            # In its own process group, the router outlasts a Ctrl-C until the clients have closed.
            command = [sys.executable, "-P", "-m", router.__name__, *map(str, devices)]
            with subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, pass_fds=devices, process_group=0
            ) as self._router:
                yield

    @contextmanager
    def on_host(self, host: str) -> Iterator[None]:
        """Move this thread to `host` during the block."""
        with _restored_namespace():
            os.setns(self._namespaces[host], os.CLONE_NEWNET)
            yield

    def set_links(self, link_between: Callable[[str, str], Link]) -> None:
        """Replace the link from each source to each target, and return when the router uses the new ones."""
        assert self._router is not None
        assert self._router.stdin is not None
        assert self._router.stdout is not None
        links = [[link_between(source, target) for target in self._hosts] for source in self._hosts]

        self._router.stdin.write(msgspec.json.encode(links) + b"\n")
        self._router.stdin.flush()
        if not self._router.stdout.readline():
            raise RuntimeError(f"the router has exited with code {self._router.wait()}")

    def _create_host(self, host: str, resources: ExitStack) -> int:
        """Create the host's namespace, and return the file descriptor of its tun device."""
        with _restored_namespace():
            os.unshare(os.CLONE_NEWNET)
            self._namespaces[host] = resources.enter_context(_OWN_NAMESPACE.open("rb")).fileno()

            device = os.open(_TUN, os.O_RDWR | os.O_NONBLOCK)
            resources.callback(os.close, device)
            fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", b"eth0", _IFF_TUN | _IFF_NO_PI))

            commands = _IP_COMMANDS.format(
                address=self.address(host),
                direct_address=self.address(host, direct=True),
                mtu=router.MTU,
                subnet=router.SUBNET,
            )
            subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)  # noqa: S607 - its path varies
        return device


@contextmanager
def _restored_namespace() -> Iterator[None]:
    with _OWN_NAMESPACE.open("rb") as previous:
        try:
            yield
        finally:
            os.setns(previous.fileno(), os.CLONE_NEWNET)
