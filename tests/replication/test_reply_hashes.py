"""The running sums by which the leader compares its replies with a follower's."""

from raftq.replication.reply_hashes import ReplyHashes
from raftq.replication.state_machine import DetailedReply


def applied(indexes: range, wrong: int = 0, hashes: ReplyHashes | None = None) -> ReplyHashes:
    hashes = hashes or ReplyHashes()
    for index in indexes:
        hashes.add(index, [("leased", index), index == wrong])
    return hashes


def differs(leader: ReplyHashes, follower: ReplyHashes) -> bool:
    assert follower.total is not None
    return leader.differs("n2", follower.total)


def test_a_wrong_reply_is_noticed_once_although_responses_were_lost() -> None:
    leader, follower = applied(range(1, 100)), applied(range(1, 10))
    assert not differs(leader, follower)
    assert differs(leader, applied(range(10, 50), 20, follower))
    assert not differs(leader, applied(range(50, 60), 0, follower))


def test_the_first_entry_after_a_restart_is_compared() -> None:
    leader = applied(range(1, 100))
    assert not differs(leader, applied(range(1, 90)))
    assert not differs(leader, applied(range(40, 50)))
    assert differs(leader, applied(range(60, 61), wrong=60))


def test_a_leader_that_started_later_or_is_behind_compares_only_what_it_has() -> None:
    leader, follower = applied(range(30, 40)), applied(range(1, 36), wrong=5)
    assert not differs(leader, follower)
    assert not differs(leader, applied(range(36, 50), 45, follower))
    assert differs(applied(range(40, 50), 0, leader), follower)


def test_details_and_replays_do_not_change_the_sum() -> None:
    asked, replayed = ReplyHashes(), ReplyHashes()
    asked.add(1, [DetailedReply("reply", [b"body"], 4)])
    for _ in range(2):
        replayed.add(1, ["reply"])
    assert asked.total == replayed.total


def test_old_sums_are_forgotten() -> None:
    leader = applied(range(1, 10_000))
    assert not differs(leader, applied(range(1, 10), wrong=5))
    assert differs(leader, applied(range(9000, 9010), wrong=9005))
