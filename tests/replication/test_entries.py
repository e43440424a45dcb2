"""The format of a log entry, which has a fast path for a single command."""

import struct

import pytest

from raftq.replication import entries
from raftq.replication.entries import Clocks


@pytest.mark.parametrize("commands", [[], [b""], [b"one"], [b"", b""], [b"four", b""], [b"one", b"other"]])
def test_the_layout_is_the_same_for_any_number_of_commands(commands: list[bytes]) -> None:
    header = struct.pack(f"<QQI{len(commands)}I", 5, 6, len(commands), *map(len, commands))
    entry = entries.encode(Clocks(5, 6), commands, b"\0")
    assert entry == b"\0" + header + b"".join(commands)
    assert entries.decode(entry, 1) == (Clocks(5, 6), commands)


def test_an_entry_of_one_command_with_a_wrong_length_is_refused() -> None:
    entry = entries.encode(Clocks(5, 6), [b"one"])
    for wrong in (entry[:-1], entry + b"x"):
        with pytest.raises(ValueError, match="bytes instead of"):
            entries.decode(wrong)
