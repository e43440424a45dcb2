"""The declarations of commands: mistakes are found when a node starts, not when it applies the command."""

import msgspec
import pytest

from raftq.queues import commands, keys
from raftq.queues.command_base import HANDLERS, TOO_EARLY, union_of_subclasses
from raftq.queues.commands import DeleteQueue, Nack, QueueCommand, Release, RequestKey, Slots, Transact
from raftq.queues.replies import OperationFailure, Transacted
from tests.queues.conftest import QUEUE, Driver


class Unlisted(QueueCommand, tag=99):
    request: RequestKey | None = None


class _Parent(msgspec.Struct, array_like=True):
    pass


class _One(_Parent, tag=1):
    pass


class _Other(_Parent, tag=1):
    pass


def test_a_command_without_a_handler_is_refused() -> None:
    with pytest.raises(TypeError, match="Unlisted has no handler"):
        commands.check_declarations((*commands.COMMANDS, Unlisted))


def test_a_command_that_settles_messages_and_is_no_operation_is_refused() -> None:
    """A transaction with it would stop every node."""

    class Return(Release, tag=98):
        pass

    HANDLERS[Return] = HANDLERS[Release]
    with pytest.raises(TypeError, match="Return must be an Operation"):
        commands.check_declarations((Return,))
    del HANDLERS[Return]


def test_a_command_of_a_later_version_says_what_older_clusters_do(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DeleteQueue, "since", 99)
    with pytest.raises(TypeError, match="DeleteQueue must say what it is needed for"):
        commands.check_declarations()


def test_two_commands_with_the_same_tag_are_refused() -> None:
    with pytest.raises(TypeError, match="unique `tag` values"):
        msgspec.msgpack.Decoder(union_of_subclasses(_Parent))


@pytest.mark.parametrize("given", [{"prefix": b"a"}, {"prefix": b"\xfe", "cleanup_order": 1}])
def test_two_tables_with_the_same_prefix_or_cleanup_order_are_refused(given: dict[str, object]) -> None:
    with pytest.raises(TypeError, match="two tables have"):
        keys.table(**given)  # type: ignore[arg-type]


def test_a_transaction_refuses_an_operation_of_a_later_version(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the handler would refuse it after the check, and the node would stop."""
    driver.enqueue(b"a")
    leased = driver.lease()
    monkeypatch.setattr(Nack, "since", 99)
    nack = Nack(QUEUE, leased.queue_number, [Slots(leased.lease_id, [0])])
    assert driver.do(Transact("default", [nack])) == Transacted([], [OperationFailure(0, "conflict", TOO_EARLY)])
