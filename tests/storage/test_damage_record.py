"""The record that a data folder is damaged."""

from pathlib import Path

import pytest

from raftq.storage import damage_record
from raftq.storage.damage_record import Damage, KnownDamage
from raftq.storage.errors import EnvironmentDamaged, FilesMismatch, StorageFull, TablesDiffer, UnknownFormat


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (EnvironmentDamaged("x"), "checksum"),
        (TablesDiffer("x"), "digest"),
        (UnknownFormat("x"), None),
        (FilesMismatch("x"), None),
        (StorageFull("x"), None),
        (AssertionError("x"), None),
    ],
)
def test_only_errors_that_prove_damage_are_recorded(error: Exception, cause: str | None) -> None:
    damage = damage_record.damage_of(error, 5)
    assert (damage and damage.cause) == cause


def test_the_first_damage_stays_recorded_until_the_file_is_deleted(tmp_path: Path) -> None:
    first = Damage("digest", "it differs", 86_400_000)
    damage_record.write(tmp_path, first)
    damage_record.write(tmp_path, Damage("checksum", "later", 86_400_001))
    with pytest.raises(KnownDamage, match=r"on 1970-01-02 00:00 UTC: it differs.*delete .*damaged") as caught:
        damage_record.check(tmp_path)
    assert damage_record.damage_of(caught.value, 0) == first
    (tmp_path / "damaged").unlink()
    damage_record.check(tmp_path)


@pytest.mark.parametrize("content", [b"", b'{"cause": "che', b'{"detail": "\xff"}'])
def test_an_unreadable_record_still_marks_the_folder(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "damaged").write_bytes(content)
    with pytest.raises(KnownDamage) as caught:
        damage_record.check(tmp_path)
    assert caught.value.damage.cause == "unknown"
