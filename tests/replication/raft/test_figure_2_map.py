"""The map from the rules of the Raft paper to the code names only things that exist."""

import inspect
import re

import pytest

from raftq.replication import peer_messages, raft
from raftq.replication.applier import Applier
from raftq.replication.raft import membership, read_index
from raftq.replication.raft.progress import Progress
from raftq.replication.raft.raft import Raft, Ready

OWNERS = {owner.__name__.rpartition(".")[2]: owner for owner in (*Raft.__mro__, Ready, Progress, Applier)}
OWNERS |= {"peer_messages": peer_messages, "membership": membership, "read_index": read_index}
NAMES = sorted(set(re.findall(r"(?<![`\w])[A-Za-z_]+\.\w+", raft.__doc__)))


@pytest.mark.parametrize("name", NAMES)
def test_a_name_in_the_map_exists(name):
    owner_name, attribute = name.split(".")
    owner = OWNERS[owner_name]
    is_declared = attribute in vars(owner) or attribute in inspect.get_annotations(owner)
    assert is_declared or re.search(rf"self\.{attribute} = ", inspect.getsource(owner))
