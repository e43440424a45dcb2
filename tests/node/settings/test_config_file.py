"""A recovery changes the cluster in a settings file, and nothing else."""

import tomllib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq.node.settings import config_file

MEMBERS = [
    "",
    '[members]\nn1 = "a:1"\n',
    '["members"] # all\n"n.1" = "a:1"\n',
    'members = { n1 = "a:1" }\n',
    'members = "n1=a:1"\n',
    'members.n1 = "a:1"\nmembers.n2 = "b:1"\n',
]
LINES = ['cluster_id = "old"\n', "'peer_address' = 'a:1'\n", "join = true\n", "archive_seconds = 1.50\n", "\n"]
KEPT = '# Our node\nnode_id = "n1" # never changes\n'


@st.composite
def files(draw):
    lines = [KEPT, *draw(st.lists(st.sampled_from(LINES), unique=True))]
    members = draw(st.sampled_from(MEMBERS))
    if members.startswith("["):
        return "".join([*draw(st.permutations(lines)), members])
    return "".join(draw(st.permutations([*lines, members])))


@pytest.mark.sweep
@given(files(), st.lists(st.sampled_from(["n1", "n2", "eu.n3"]), min_size=1), st.booleans())
def test_any_layout_gets_the_new_cluster_and_keeps_its_other_settings_and_comments(text, names, join):
    members = dict.fromkeys(names, "[::1]:8701")

    edited = config_file.with_cluster(text, "new", "c:1", members, join=join)

    expected = tomllib.loads(text, parse_float=str) | {"cluster_id": "new", "peer_address": "c:1", "members": members}
    assert {"join": False} | tomllib.loads(edited, parse_float=str) == expected | {"join": join}
    assert KEPT in edited


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_from_windows_gets_one_kind_of_line_ends(tmp_path, encoding):
    file = tmp_path / "raftq.toml"
    file.write_text(KEPT + MEMBERS[1], encoding, newline="\r\n")

    edited = config_file.with_single_member(config_file.read_toml_text(file), "new", "n1", "c:1")

    assert "\r" not in edited
    assert tomllib.loads(edited)["members"] == {"n1": "c:1"}
