from pathlib import Path

from raftq.storage.database import u64
from raftq.storage.environment import Environment
from tests.storage.data_folders import append, save
from tests.support import recordings

ENTRIES = [(i, 1 + i // 20, b"command %d " % i * (60 if i % 2 else 900)) for i in range(1, 60)]
#: Opens a folder and reads everything. Prints `damaged`, or a hash of everything read.
READING = """
import hashlib, sys
from pathlib import Path
from raftq.storage.environment import Environment
from raftq.storage.errors import EnvironmentDamaged
from raftq.chaos.simulation.reference.data_folder_check import read_log, verify
for folder in sys.argv[1:]:
    try:
        environment = Environment(Path(folder))
        verify(environment)
        reader = environment.tables_reader()
        read = [read_log(environment), environment.value("applied"), *reader.scan(b"", b"z")]
        print(hashlib.sha256(repr(read).encode()).hexdigest(), flush=True)
    except EnvironmentDamaged:
        print("damaged", flush=True)
"""

FORMATS = recordings.unpacked(Path(__file__).parent / "formats")
MADE = sorted(FORMATS.glob("v[0-9]*"), key=lambda made: int(made.name[1:]))

Items = list[tuple[bytes, bytes]]
CLUSTER = "cluster"


def make(
    folder: Path, items: Items, *, applied: int = 7, term: int = 3, kind: type[Environment] = Environment
) -> Environment:
    environment = kind(folder)
    entries = [(index, min(index, term), b"\x01") for index in range(1, applied + 3)]
    append(environment, *entries, term=u64(9), vote=b"n1")
    values = {"applied_term": u64(min(applied, term)), "clocks": bytes(range(16)), "membership": b"all"}
    save(environment, items, applied=applied, **values)
    return environment


OWN = {"identity": b"me", "term": u64(12), "vote": b"n2", "roster": b"known"}
