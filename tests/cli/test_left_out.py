"""What a restore, a replay and an undo print about the data that they have left out."""

from raftq.cli.common.left_out import left_out_lines


def test_new_ids_do_not_read_like_lost_messages() -> None:
    identity = {"identity": {"text": "ids", "count": 1, "details": []}}
    results = {"results": {"text": "results", "count": 2, "details": []}}
    [line] = left_out_lines(identity)
    assert line.startswith("The messages have new ids")
    assert list(left_out_lines(identity | results)) == [line, "Left out:", "  results: 2"]
