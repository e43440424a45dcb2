"""A node answers on the data of a released version as that version did, at the same moment.

`python -m tests.storage.formats.real_node` has recorded data and answers.
"""

import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from tests.node.helpers import AT, check
from tests.storage.formats import views
from tests.storage.formats.real_node import Recorded, running, secure
from tests.storage.helpers import FORMATS

pytestmark = pytest.mark.slow

RECORDED = sorted(file.parent for file in FORMATS.glob("*/answers.json"))


@pytest.fixture(params=RECORDED, ids=[folder.name for folder in RECORDED])
def released(request: pytest.FixtureRequest) -> Path:
    folder: Path = request.param
    return folder


def read(released: Path) -> tuple[list[str], Recorded]:
    """Return a command that runs today's raftq at the moment of the recorded answers, and these."""
    recorded = msgspec.json.decode((released / "answers.json").read_bytes(), type=Recorded)
    return [sys.executable, "-P", "-c", AT, str(recorded.at)], recorded


@pytest.mark.parametrize("end", ["closed", "killed"])
def test_a_node_answers_on_released_data_as_the_released_one(released: Path, end: str, tmp_path: Path) -> None:
    raftq, recorded = read(released)
    {"closed": views.copy, "killed": views.copy_killed}[end](released / end, tmp_path / "n1")
    with running(raftq, tmp_path / "n1") as (port, _):
        check(port, recorded.requests)


def test_released_tokens_keep_their_rights_and_keys(released: Path, tmp_path: Path) -> None:
    raftq, recorded = read(released)
    views.copy(released / "closed", tmp_path / "n1")
    with running(raftq, tmp_path / "n1", *secure(tmp_path)) as (port, _):
        check(port, recorded.with_tokens)


def test_a_restored_backup_has_every_message(released: Path, tmp_path: Path) -> None:
    raftq, recorded = read(released)
    data, cluster = tmp_path / "n1", "--cluster-id=c2"
    command = [*raftq, "restore", released / "backup.raftq", "--node-id=n1", cluster, f"--data={data}"]
    subprocess.run(command, check=True)
    cancelled = {one.answer["id"] for one in recorded.requests if one.answer and one.answer.get("cancelled") is True}
    pages = [request for request in recorded.requests if "state=any" in request.path]
    for page in pages:
        page.answer.pop("cursor", None)  # it has the next message number, which a restore skips
        page.answer["messages"] = [one for one in page.answer["messages"] if one["id"] not in cancelled]
        for message in page.answer["messages"]:
            del message["state"], message["deliveries"]  # leases have ended
    with running(raftq, data, cluster) as (port, _):
        check(port, pages)
