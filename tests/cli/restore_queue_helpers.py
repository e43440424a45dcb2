from tests.storage.helpers import MADE

BACKUP = MADE[-1] / "backup.raftq"
