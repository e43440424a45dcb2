"""An operator continues with the set-up folder that a released version wrote.

`python -m tests.storage.formats.real_cluster` has recorded the folders.
"""

import tarfile
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography import x509

from raftq.cli.main import run
from raftq.node.credentials.certificate_authority import CertificateAuthority
from raftq.node.settings import config_sources
from tests.storage.helpers import FORMATS

RELEASED = sorted(FORMATS.glob("*/setup.tar"))


@pytest.mark.sweep
@pytest.mark.parametrize("released", RELEASED, ids=[file.parent.name for file in RELEASED])
def test_a_released_folder_gets_a_new_node_and_new_certificates(
    released: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tarfile.open(released) as tar:
        tar.extractall(tmp_path, filter="tar")
    folder = tmp_path / "orders"
    before = {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}
    monkeypatch.setattr(CertificateAuthority, "expires", datetime(9999, 1, 1, tzinfo=UTC))  # the recorded CA ages

    assert run(["setup", "add", str(folder), "n4=10.0.0.4"]) == 0
    assert run(["setup", "renew", str(folder)]) == 0

    added = config_sources.load({}, {}, folder / "n4" / "raftq.toml")
    assert (added.cluster_id, added.join) == ("orders", True)
    assert added.members.keys() >= {"n1", "n2", "n3"}
    for name in ("ca.crt", "ca.key", "secret", "first-token.json"):
        assert (folder / name).read_bytes() == before[folder / name]
    authority = x509.load_pem_x509_certificate(before[folder / "ca.crt"])
    for node in ("n1", "n2", "n3", "n4", "dr1"):
        certificate = folder / node / f"{node}.crt"
        assert certificate.read_bytes() != before.get(certificate)
        x509.load_pem_x509_certificate(certificate.read_bytes()).verify_directly_issued_by(authority)
        assert (folder / node / "secret").read_bytes() == before[folder / "secret"]
        assert config_sources.load({}, {}, folder / node / "raftq.toml").node_id == node
