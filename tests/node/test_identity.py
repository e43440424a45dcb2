"""A data folder keeps its uuid and counts its starts."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftq.node import identity
from raftq.node.exit_codes import Exit, Fatal
from raftq.storage import snapshot
from raftq.storage.environment import Environment
from raftq.storage.errors import EnvironmentDamaged, EnvironmentUnusable
from tests.storage.formats import views
from tests.storage.helpers import MADE


@pytest.fixture
def environment(tmp_path: Path) -> Iterator[Environment]:
    opened = Environment(tmp_path / "n1")
    yield opened
    opened.close()


def test_each_start_is_counted_and_the_uuid_stays(environment: Environment) -> None:
    found = [identity.record_start(environment, "c1", "n1") for _ in range(3)]
    assert [each.boot for each in found] == [1, 2, 3]
    assert len({each.node_uuid for each in found}) == 1


def test_another_folder_has_another_uuid(environment: Environment, tmp_path: Path) -> None:
    other = Environment(tmp_path / "n2")
    mine, others = (identity.record_start(each, "c1", "n1").node_uuid for each in (environment, other))
    other.close()
    assert mine != others


@pytest.mark.parametrize(("cluster", "node"), [("c2", "n1"), ("c1", "n2")])
def test_the_folder_of_another_node_is_refused_and_unchanged(environment: Environment, cluster: str, node: str) -> None:
    identity.record_start(environment, "c1", "n1")
    before = environment.log.named[identity.IDENTITY_KEY]
    with pytest.raises(Fatal) as caught:
        identity.record_start(environment, cluster, node)
    assert caught.value.code is Exit.FOREIGN_DATA
    assert environment.log.named[identity.IDENTITY_KEY] == before


@pytest.mark.sweep
@pytest.mark.parametrize("made", MADE, ids=[made.name for made in MADE])
def test_a_refused_folder_keeps_its_old_format(tmp_path: Path, made: Path) -> None:
    """Otherwise a wrong `--data` during an upgrade would take the folder from a node with the older version."""
    folder = tmp_path / "n1"
    views.copy(made, folder)
    before = {path: path.read_bytes() for path in folder.rglob("*.*") if path.is_file()}
    with pytest.raises(Fatal, match="holds data of node n1, not n2"):
        Environment(folder, accept=lambda named: identity.check_owner(named, folder, "c1", "n2"))
    with pytest.raises(EnvironmentUnusable, match="contains the data of a node"):
        snapshot.restore(made / views.BACKUP, folder, named={}, values={})
    assert {path: path.read_bytes() for path in before} == before


def test_an_invalid_identity_is_damage(environment: Environment) -> None:
    environment.append({identity.IDENTITY_KEY: b"\xc1"})
    with pytest.raises(EnvironmentDamaged, match="identity"):
        identity.record_start(environment, "c1", "n1")
