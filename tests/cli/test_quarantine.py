"""`raftq quarantine`: listing and lifting quarantines."""

from raftq.node.exit_codes import Exit
from raftq.replication.commands import Void
from tests.cli.conftest import Raftq


async def test_the_command_that_why_prints_lifts_the_quarantine(raftq: Raftq) -> None:
    assert await raftq("quarantine", "list") == (0, "nothing is quarantined\n", "")
    raftq.node.replica.apply(Void(48, "topic default/news", "KeyError", "topics.py:7", "0.5.0"))
    assert "KeyError at topics.py:7" in (await raftq("quarantine", "list")).out
    why = await raftq("why")
    assert (why.code, why.out.splitlines()[0]) == (Exit.STUCK, "stuck  news  (quarantined)")
    assert "`raftq quarantine lift --kind topic news`" in why.out
    assert (await raftq("quarantine", "lift", "news")).code == Exit.REFUSED
    lifted = await raftq("quarantine", "lift", "--kind", "topic", "news")
    assert lifted == (0, "lifted the quarantine of the topic news\n", "")
    assert await raftq("why") == (0, "nothing is stuck\n", "")
