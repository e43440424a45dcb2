"""The folder `secure` of a cluster that `raftq up --secure` runs.

It has an authority with the nodes' certificates, the cluster's secret, the id and digest of the first token, and a
token with which the supervisor can only read the state of the cluster. Invariant: only the owner of the folder can read
it, and the first token is not in it. Nodes and commands get only the names of files.
"""

from __future__ import annotations

import functools
import secrets
from pathlib import Path

import msgspec

from raftq.node import http_probe, secret_file
from raftq.node.http_probe import Credentials

#: Namespace in which the supervisor's token has rights. It is empty.
_SUPERVISOR_NAMESPACE = "raftq-up"


def ca_file_path(cluster: Path) -> Path:
    """Return the file with the authority that clients of this cluster trust."""
    return cluster / "secure" / "ca.crt"


class LocalCredentials:
    def __init__(self, cluster: Path) -> None:
        self.path = cluster / "secure"
        #: The first token, until it was shown. A cluster whose first token was never shown gets a new one.
        self.first_token: str | None = None
        self._token_file = self.path / "supervisor.token"
        self._first_token_file = self.path / "first-token.json"
        self._secret_file = self.path / "cluster.secret"

    def prepare(self) -> None:
        """Create the missing files and the first token. Raises OSError."""
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not self._secret_file.exists():
            secret_file.write(self._secret_file, new_secret())
        if not self._token_file.exists():
            from raftq.node import first_token

            self.first_token, file_content = first_token.generate()
            self._first_token_file.unlink(missing_ok=True)
            secret_file.write(self._first_token_file, file_content)

    def issue(self, node: str) -> None:
        """Issue a certificate for `node`, unless it has one that is valid for a while. Raises OSError."""
        from raftq.node.certificate_authority import CertificateAuthority

        CertificateAuthority(self.path).ensure(node, [])

    def flags(self, node: str) -> list[str]:
        """Return the flags for `raftq node`."""
        pem = {"cert": f"{node}.crt", "key": f"{node}.key", "ca": "ca.crt"}
        files = {f"{side}-tls-{kind}": self.path / name for side in ("peer", "api") for kind, name in pem.items()}
        files |= {"peer-secret-file": self._secret_file, "first-token-file": self._first_token_file}
        return ["--tokens", *(f"--{name}={file}" for name, file in files.items())]

    def supervisor_credentials(self) -> Credentials:
        """Return the access data of the supervisor."""
        return Credentials(self.first_token or self._supervisor_token(), self.path / "ca.crt")

    @functools.cache  # noqa: B019 - there is one of these to a process
    def _supervisor_token(self) -> str:
        return self._token_file.read_text(encoding="utf-8").strip()

    def on_first_token_shown(self, api_url: str) -> None:
        """Note that the first token was shown, and create the supervisor's own token. Raises OSError."""
        grants = [{"scope": "consume", "names": _SUPERVISOR_NAMESPACE}]
        token_request = {"name": _SUPERVISOR_NAMESPACE, "namespace": _SUPERVISOR_NAMESPACE, "grants": grants}
        body = msgspec.json.encode(token_request).decode()
        response = http_probe.request(
            "POST", f"{api_url}/v1/tokens", body, seconds=10, credentials=self.supervisor_credentials()
        )
        if response.status != 201:
            raise ConnectionError(f"{api_url} gave no token: {response.status} {response.text[:200]}")
        secret_file.write(self._token_file, response.json()["token"].encode() + b"\n")
        self.first_token = None


def new_secret() -> bytes:
    """Return a new secret for a cluster: 256 random bits, as text."""
    return secrets.token_urlsafe(32).encode() + b"\n"
