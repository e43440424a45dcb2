"""The content of `peer_secret_file`, and how a running node follows changes of that file.

Normally the whole file is the secret, and may contain any bytes. During a rotation, the file has this form instead:

    raftq secret rotation
    old: <hexadecimal>
    new: <hexadecimal>
    use: old

A rotation changes the file three times: it adds the new secret, switches to `use: new`, and retires the old secret. In
each stage, a node uses a secret that nodes in the stages before and after it accept. The line `use` is last, so that a
partly copied file is invalid.
"""

import asyncio
import re
import time
from dataclasses import dataclass, field
from pathlib import Path

import structlog

from raftq.api.interfaces import SecretStage, SecretState
from raftq.common import text_files
from raftq.node.credentials import secret_file
from raftq.node.credentials.secret_file import SECRET_BYTES_MAX, SECRET_BYTES_MIN, UnusableFile
from raftq.replication.network.security import PeerSecurity, PeerTls, Secret

POLL_SECONDS = 2.0
_LOG_AGAIN_SECONDS = 60.0
_SETTING = "peer_secret_file"
_HEADER = "raftq secret rotation"
_HEX = f"((?:[0-9a-f]{{2}}){{{SECRET_BYTES_MIN},{SECRET_BYTES_MAX}}})"
_ROTATION = re.compile(rf"{_HEADER}\s+old:\s*{_HEX}\s+new:\s*{_HEX}\s+use:\s*(old|new)")

_log = structlog.get_logger("raftq.node")


@dataclass(frozen=True)
class ClusterSecrets:
    stage: SecretStage
    #: The secrets that a node accepts. It uses the first.
    accepted: tuple[bytes, ...] = field(repr=False)

    @property
    def fingerprints(self) -> list[str]:
        return [Secret(material).fingerprint for material in self.accepted]

    def shares_secret_with(self, other: ClusterSecrets) -> bool:
        """Return whether a node with these secrets can connect to a node with the `other` ones."""
        return not set(self.accepted).isdisjoint(other.accepted)

    def added(self, new: bytes) -> ClusterSecrets:
        assert self.stage == "single"
        return ClusterSecrets("added", (*self.accepted, new))

    def switched(self) -> ClusterSecrets:
        assert self.stage == "added"
        return ClusterSecrets("switched", self.accepted[::-1])

    def retired(self) -> ClusterSecrets:
        assert self.stage == "switched"
        return ClusterSecrets("single", self.accepted[:1])

    def encode(self) -> bytes:
        """Return the content of the file."""
        if self.stage == "single":
            return self.accepted[0] + b"\n"
        if self.stage == "added":
            use = "old"
            old, new = self.accepted
        else:
            use = "new"
            new, old = self.accepted
        return f"{_HEADER}\nold: {old.hex()}\nnew: {new.hex()}\nuse: {use}\n".encode()


def read(path: Path, setting: str = _SETTING) -> ClusterSecrets:
    """Read a secret file. Raises UnusableFile."""
    return parse(secret_file.read(path, setting), path, setting)


def parse(data: bytes, path: Path, setting: str = _SETTING) -> ClusterSecrets:
    """Parse the content of the secret file `path`. Raises UnusableFile."""
    try:
        text = text_files.decode(data).strip()
    except ValueError:  # a binary secret
        text = ""
    if not text.startswith(_HEADER):
        return ClusterSecrets("single", (secret_file.parse_secret(data, path, setting),))
    if (match := _ROTATION.fullmatch(text)) is None:
        raise UnusableFile(f"{setting}: {path} is an incomplete or edited file of a secret rotation: copy it again")
    added = ClusterSecrets("added", (bytes.fromhex(match[1]), bytes.fromhex(match[2])))
    return added if match[3] == "old" else added.switched()


def is_later_step(stage: str, fingerprints: list[str], other: ClusterSecrets) -> bool:
    """Return whether the secrets with this stage and these fingerprints come after `other` in a rotation."""
    if (stage, fingerprints) == (other.stage, other.fingerprints):
        return False
    oldest = fingerprints[-1 if stage == "switched" else 0]
    if other.stage == "added":
        return oldest == other.fingerprints[1] or (stage, fingerprints) == ("switched", other.fingerprints[::-1])
    return oldest == other.fingerprints[0]


class SecretWatcher:
    """The cluster secrets of a running node, reloaded when their file changes."""

    def __init__(self, path: Path, tls: PeerTls | None) -> None:
        """Raises UnusableFile."""
        self._path = path
        self._loaded = read(path)
        alternate = None if self._loaded.stage == "single" else self._loaded.accepted[1]
        self.peer = PeerSecurity(self._loaded.accepted[0], tls, alternate=alternate)
        self.state = self._loaded_state()
        self._logged_at = 0.0

    async def watch(self) -> None:
        """Poll the file until the task is cancelled."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            self.poll()

    def poll(self) -> None:
        """Load the file if it has changed. If it is unusable, keep the previous secrets and log why."""
        if secret_file.is_stream(self._path):
            return
        try:
            found = read(self._path)
        except UnusableFile as error:
            self._report(str(error))
            return
        if not found.shares_secret_with(self._loaded):
            self._report(
                f"{_SETTING}: {self._path} has none of the secrets that this node accepts, so loading it could cut the "
                "node off, as a restart would. Put the previous file back, and begin with `raftq secret add`"
            )
        elif found != self._loaded:
            self._loaded = found
            self.peer.set_secrets(found.accepted)
            self.state = self._loaded_state()
            _log.info("cluster secret changed", stage=found.stage, fingerprints=found.fingerprints)
        else:
            self.state = self.state._replace(problem="")

    def _loaded_state(self) -> SecretState:
        secrets = [Secret(material) for material in self._loaded.accepted]
        return SecretState(self._loaded.stage, {secret.fingerprint: secret.aws_key for secret in secrets})

    def _report(self, problem: str) -> None:
        now = time.monotonic()
        if problem != self.state.problem or now - self._logged_at > _LOG_AGAIN_SECONDS:
            self._logged_at = now
            _log.error("cluster secret not reloaded", reason=problem)
        self.state = self.state._replace(problem=problem)
