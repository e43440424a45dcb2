"""Checks what must hold although a replica is damaged: an ack removes only what its worker received, and a re-seed
gives up no data that the cluster still needs.
"""

from raftq.chaos.simulation.history import History, Op, Violation
from raftq.chaos.simulation.reference.queue_model import Model
from raftq.chaos.simulation.reference.queue_state import Slot
from raftq.queues.commands import Ack, Command, Transact
from raftq.queues.replies import Leased, SinglesLeased
from raftq.replication.raft import membership
from raftq.replication.raft.journal import CONFIGURATION

#: (queue number, lease id, sequence number of a message).
_Delivery = tuple[int, int, int]


class AckChecker:
    """Compares the messages that acks remove from the reference model with those that clients have received."""

    def __init__(self) -> None:
        self._received: set[_Delivery] = set()

    def returned(self, op: Op) -> None:
        if isinstance(reply := op.reply, SinglesLeased):
            singles = zip(reply.replies, op.messages or (), strict=False)
            self._received.update((one.queue_number, one.lease_id, item.number) for one, item in singles if item)
        elif isinstance(reply, Leased):
            messages = filter(None, op.messages or ())
            self._received.update((reply.queue_number, reply.lease_id, message.number) for message in messages)

    @staticmethod
    def held_before(model: Model, command: Command) -> list[tuple[_Delivery, Slot]]:
        """Return the messages that the leases in the command's acks hold. Pass them to `check` after the command."""
        operations = command.operations if isinstance(command, Transact) else [command]
        return [
            ((queue.number, receipts.lease_id, slot.message.number), slot)
            for ack in operations
            if isinstance(ack, Ack)
            for queue in model.queues.values()
            if queue.number == ack.queue_number
            for receipts in ack.leases
            for slot in queue.leases.get(receipts.lease_id, ())
            if slot.state == "held"
        ]

    def check(self, index: int, held: list[tuple[_Delivery, Slot]]) -> None:
        for delivery, slot in held:
            if slot.state == "acked" and delivery not in self._received:
                queue, lease, number = delivery
                details = f"entry {index} acks message {number} of queue {queue}, which lease {lease} gave to nobody"
                raise Violation("every acked message was delivered", details)


class FolderChecker:
    """Follows the uuids of the members' data folders through the committed configurations."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._scanned = 1
        self._current: set[str] = set()
        self._gone: set[str] = set()

    def advance(self) -> None:
        while self._scanned < self._history.known:
            self._scanned += 1
            command = self._history.log[self._scanned].command
            if command[:1] != CONFIGURATION:
                continue
            members = membership.decode(memoryview(command)[1:]).members.values()
            uuids = {member.uuid for member in members if member.uuid is not None}
            if returned := sorted(uuids & self._gone):
                raise Violation("no uuid returns", f"entry {self._scanned} makes {returned} a member again")
            self._gone |= self._current - uuids
            self._current = uuids

    def check_excluded(self, node: str, uuid: str) -> None:
        self.advance()
        if uuid in self._current:
            raise Violation(
                "only an excluded folder is moved", f"{node} moves {uuid}, which is still a member's folder"
            )
