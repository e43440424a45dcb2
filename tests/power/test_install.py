"""A power cut while a snapshot is installed leaves the complete old environment or the complete new one."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from raftq.chaos.simulation.reference.data_folder_check import verify
from tests.power.helpers import NEW, OLD
from tests.power.mount import Mount
from tests.storage.data_folders import SmallSegments

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("power")]


#: Installs a snapshot in the second folder when a line arrives. It is made in the first.
_INSTALLS = """
import sys
from pathlib import Path
from raftq.storage import snapshot
from tests.power.helpers import NEW, OLD
from tests.storage.data_folders import SmallSegments
from tests.storage.helpers import CLUSTER, OWN, make
made, folder = map(Path, sys.argv[1:])
leader = make(made / "leader", NEW, applied=700)
snapshot.write(leader, made / "file", CLUSTER)
leader.close()
environment = make(folder / "data", OLD, kind=SmallSegments)
head = snapshot.load(made / "file", environment.incoming)
print("loaded", flush=True)
input()
environment.install(environment.incoming, head.values(), (head.index, head.term), named=OWN)
environment.close()
"""


def test_a_power_cut_at_any_moment_of_an_install(tmp_path: Path) -> None:
    top = str(Path(__file__).parents[2])
    with Mount(tmp_path / "disk") as mount:
        mount.mount()
        process = subprocess.Popen(
            [sys.executable, "-c", _INSTALLS, str(tmp_path), str(mount.point)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | {"PYTHONPATH": os.pathsep.join([top, *sys.path])},
        )
        with process:
            assert process.stdout is not None
            assert process.stdout.readline() == "loaded\n"
            mount.record(tmp_path / "cuts")
            process.communicate("\n")
        assert process.returncode == 0
    found = [_found(cut / "data") for cut in sorted((tmp_path / "cuts").iterdir())]
    assert set(found) == {"old", "new"}
    assert found[0] == "old"
    assert found[-1] == "new"


def _found(folder: Path) -> str:
    environment = SmallSegments(folder)
    try:
        verify(environment)
        with environment.begin_read() as txn:
            tables = [(bytes(key), bytes(value)[8:]) for key, value in txn.cursor(environment.tables)]
        log = environment.log
        state = environment.applied(), (log.first, log.last), log.named["vote"]
    finally:
        environment.close()
    assert (len(tables), state) in ((len(OLD), (7, (1, 9), b"n1")), (len(NEW), (700, (700, 700), b"n2")))
    assert tables[0][0] == (OLD if state[0] == 7 else NEW)[0][0]
    return "old" if state[0] == 7 else "new"
