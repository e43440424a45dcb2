"""Manages the credentials of a local cluster started with `raftq up --secure`, which are stored in its subfolder
`secure`.

The folder contains a CA with the nodes' certificates, the cluster's shared secret, the id and digest of the first API
token, and a token with which the supervisor (the `raftq up` process) can only read the cluster's status. Invariant:
only its owner can read the folder, and the first token itself is not stored in it. Nodes and commands are given only
file names.
"""

import functools
import secrets
from pathlib import Path

import msgspec

from raftq.node.credentials import secret_file
from raftq.node.local import http_probe
from raftq.node.local.http_probe import Credentials

#: The namespace to which the API token of the supervising `raftq up` process is restricted. It contains no queues.
_SUPERVISOR_NAMESPACE = "raftq-up"


def ca_file_path(cluster: Path) -> Path:
    """Return the path of the CA certificate that clients of this local cluster trust."""
    return cluster / "secure" / "ca.crt"


class LocalCredentials:
    def __init__(self, cluster: Path) -> None:
        self.path = cluster / "secure"
        #: The cluster's initial admin token, kept only until it has been shown to the user. If `raftq up` exits before
        #: showing it, the next start generates a new one.
        self.first_token: str | None = None
        self._token_file = self.path / "supervisor.token"
        self._first_token_file = self.path / "first-token.json"
        self._secret_file = self.path / "cluster.secret"

    def prepare(self) -> None:
        """Create any missing files, and generate the first token if it has not been shown yet. Raises OSError."""
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not self._secret_file.exists():
            secret_file.write(self._secret_file, new_secret())
        if not self._token_file.exists():
            from raftq.node.credentials import first_token

            self.first_token, file_content = first_token.generate()
            self._first_token_file.unlink(missing_ok=True)
            secret_file.write(self._first_token_file, file_content)

    def issue(self, node: str) -> None:
        """Issue a certificate for `node`, unless it has one that does not expire soon. Raises OSError."""
        from raftq.node.credentials.certificate_authority import CertificateAuthority

        CertificateAuthority(self.path).ensure(node, [])

    def flags(self, node: str) -> list[str]:
        """Return the `raftq node` flags that enable tokens and point to the node's certificates and secrets."""
        pem = {"cert": f"{node}.crt", "key": f"{node}.key", "ca": "ca.crt"}
        files = {f"{side}-tls-{kind}": self.path / name for side in ("peer", "api") for kind, name in pem.items()}
        files |= {"peer-secret-file": self._secret_file, "first-token-file": self._first_token_file}
        return ["--tokens", *(f"--{name}={file}" for name, file in files.items())]

    def supervisor_credentials(self) -> Credentials:
        """Return the API token and the CA file that the supervising `raftq up` process uses for its requests."""
        return Credentials(self.first_token or self._supervisor_token(), self.path / "ca.crt")

    @functools.cache  # noqa: B019 - there is one of these to a process
    def _supervisor_token(self) -> str:
        return self._token_file.read_text(encoding="utf-8").strip()

    def on_first_token_shown(self, api_url: str) -> None:
        """Create a restricted API token for `raftq up` itself, and forget the admin token that the user has now seen.

        The new token's file also tells later starts not to generate another admin token. Raises OSError.
        """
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
    """Return a new shared secret for a cluster: 256 random bits, as text."""
    return secrets.token_urlsafe(32).encode() + b"\n"
