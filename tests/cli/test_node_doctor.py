from pathlib import Path

import pytest
from click.testing import CliRunner
from cryptography.x509.oid import ExtendedKeyUsageOID

from raftq.cli.cluster.node import doctor
from raftq.node.exit_codes import Exit, Fatal
from tests.replication.certificates import Authority, Tls


def flags(tls: Tls) -> list[str]:
    files = {"cert": tls.certificate, "key": tls.key, "ca": tls.ca}
    return [
        "--node-id=n1",
        "--cluster-id=c",
        "--data=data",
        *(f"--peer-tls-{name}={path}" for name, path in files.items()),
    ]


def test_a_node_that_would_start_has_nothing_wrong(tmp_path: Path) -> None:
    tls = Authority(tmp_path, days=60).tls("n1.raftq", days=60)
    assert CliRunner().invoke(doctor, flags(tls)).output == "nothing is wrong\n"


def test_a_missing_extension_is_named_before_the_start(tmp_path: Path) -> None:
    tls = Authority(tmp_path).tls("n1.raftq", uses=[ExtendedKeyUsageOID.SERVER_AUTH])
    with pytest.raises(Fatal, match="extendedKeyUsage needs serverAuth, and between nodes clientAuth too") as caught:
        doctor.main(flags(tls), standalone_mode=False)
    assert caught.value.code is Exit.CONFIG
