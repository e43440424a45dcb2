"""When a damaged node may ask for a re-seed, and what it knows about itself then."""

import asyncio
from contextlib import closing, nullcontext
from pathlib import Path
from typing import Any

import pytest

from raftq.node import identity
from raftq.node.reseed import member_file, outdated, repair
from raftq.node.reseed.member_file import Member
from raftq.node.settings.config import Config
from raftq.replication.reseed.damaged_node import ReseedRefused
from raftq.storage import damaged_files, reseed_marker
from raftq.storage.environment import Environment

THREE = {node: f"{node}:8701" for node in ("n1", "n2", "n3")}
OWN = identity.new("c1", "n3")


def settings(folder: Path = Path(), **others: Any) -> Config:
    return Config(**{"node_id": "n3", "cluster_id": "c1", "data": folder, "members": THREE} | others)


def test_only_a_member_of_a_cluster_of_three_or_more_asks() -> None:
    assert repair.can_ask(settings(members={}), Member(OWN, THREE))
    assert repair.can_ask(settings(), Member(OWN, {}))
    assert repair.can_ask(settings(members={"n1": "n1:8701"}, join=True), Member(OWN, {}))
    assert not repair.can_ask(settings(join=True), Member(OWN, {"n1": "n1:8701", "n3": "n3:8701"}))
    assert not repair.can_ask(settings(members={}), Member(OWN, {}))


def test_the_folder_of_another_node_or_cluster_is_never_given_up() -> None:
    for owner in (identity.new("c1", "n2"), identity.new("c2", "n3")):
        assert not repair.can_ask(settings(join=True, reseed_empty=True), Member(owner, THREE))


def test_a_folder_whose_identity_is_unreadable_counts_as_empty(tmp_path: Path) -> None:
    assert not repair.can_ask(settings(join=True), None)
    assert not repair.can_ask(settings(reseed_empty=True), None)
    assert repair.can_ask(settings(tmp_path, join=True, reseed_empty=True), None)
    reseed_marker.write(tmp_path, reseed_marker.Marker("joining", 1000))
    assert not repair.can_ask(settings(tmp_path, join=True, reseed_empty=True), None)


def test_the_identity_comes_from_the_log_or_else_from_its_copy(tmp_path: Path) -> None:
    with closing(Environment(tmp_path, map_bytes=1 << 24)) as environment:
        own = identity.record_start(environment, "c1", "n3")
    member_file.write(tmp_path, Member(identity.new("before-recovery", "n3"), THREE))
    assert member_file.salvage(tmp_path, "c1") == Member(own, {})
    (tmp_path / "data.mdb").write_bytes(b"\xff" * 8192)
    member_file.write(tmp_path, Member(own, THREE))
    assert member_file.salvage(tmp_path, "c1") == Member(own, THREE)
    (tmp_path / member_file.FILE_NAME).write_bytes(b"{")
    assert member_file.salvage(tmp_path, "c1") is None


def test_an_unfinished_reseed_forces_join(tmp_path: Path) -> None:
    assert not repair.resume(settings(tmp_path)).join
    for step, joins in (("moving", True), ("joining", True), ("done", False)):
        reseed_marker.write(tmp_path, reseed_marker.Marker(step, 1000))
        assert repair.resume(settings(tmp_path)).join == joins


@pytest.mark.parametrize(
    ("has_asked", "is_approved", "spare_bytes", "continues", "keeps"),
    [
        (False, True, 100, False, True),
        (True, False, 100, False, True),
        (True, True, 99, True, True),
        (True, True, 100, True, False),
    ],
)
async def test_a_fenced_node_deletes_only_data_that_it_asked_to_replace_and_only_if_the_copy_fits(
    tmp_path, monkeypatch, has_asked, is_approved, spare_bytes, continues, keeps
) -> None:
    with closing(Environment(tmp_path, map_bytes=1 << 24)) as environment:
        identity.record_start(environment, "c1", "n3")
    if has_asked:
        (tmp_path / damaged_files.OUTDATED_FILE).write_text("100")
    stop = asyncio.get_running_loop().create_future()

    async def decide(*_arguments: Any) -> None:
        if not is_approved:
            raise ReseedRefused("n3 is not a member of the cluster")

    def spare(_config: Config) -> int:
        if keeps:
            stop.set_result("SIGTERM")
        return spare_bytes

    monkeypatch.setattr(repair, "_wait_for_approval", decide)
    monkeypatch.setattr(repair, "_while_waiting", lambda *_arguments: nullcontext())
    monkeypatch.setattr(outdated, "spare_bytes", spare)
    assert await repair.replace_outdated(settings(tmp_path), None, stop) == continues
    assert (bool(list(tmp_path.rglob("data.mdb"))), repair.is_unfinished(settings(tmp_path))) == (keeps, not keeps)
