"""The header `Rq-Attempt`, with which the repetition of a write revokes the attempts that the client has abandoned.

A write borrows an attempt id, and raises its number after each attempt whose outcome is unknown. Ids are used again,
so that the nodes can cache the request heads. A write that gives up passes its id and number on to the next write,
which is often the program's own repetition. The id of a consumer's long poll is reserved for the repetition of that
poll: an empty lease is not in the reply cache, so only a revocation keeps the poll from leasing messages afterwards.
"""

import secrets
from dataclasses import dataclass, field

from raftq.client.connection.api_request import AttemptFailure
from raftq.client.connection.http.transport import Response
from raftq.client.errors import Refused

ATTEMPT_HEADER = "Rq-Attempt"
#: A node revokes the earlier attempts before it refuses a write with one of these statuses.
_REVOKING_STATUSES = (404, 409, 410)
#: Maximum number of reserved ids. Beyond it, the oldest id passes to the next write.
_RESERVED_MAX = 1000


def _new_id() -> str:
    return secrets.token_hex(8)


@dataclass(slots=True)
class AttemptId:
    id: str = field(default_factory=_new_id)
    #: The attempts with lower numbers were abandoned, and may still arrive.
    number: int = 0


class AttemptIds:
    def __init__(self) -> None:
        self._free: list[AttemptId] = []
        #: The ids of writes that gave up. They are taken first, because their attempts are not revoked yet.
        self._abandoned: list[AttemptId] = []
        #: Request id -> the id of a long poll that gave up. Oldest first.
        self._reserved: dict[str, AttemptId] = {}
        #: The epoch that the cluster last reported. The cluster refuses attempts that are two epochs behind.
        self._epoch = 0

    def take(self, request_id: str | None = None) -> AttemptId:
        if request_id in self._reserved:
            return self._reserved.pop(request_id)
        if self._abandoned:
            return self._abandoned.pop()
        return self.take_free()

    def take_free(self) -> AttemptId:
        """Return an id that revokes nothing. Any thread may take such an id, and give it back unchanged."""
        try:
            return self._free.pop()
        except IndexError:
            return AttemptId()

    @property
    def has_abandoned(self) -> bool:
        """Whether the next write must revoke the attempts of a write that gave up."""
        return bool(self._abandoned)

    def give_back(self, attempt: AttemptId, reserved_for: str | None = None) -> None:
        if not attempt.number:
            self._free.append(attempt)
        elif reserved_for is None or reserved_for in self._reserved:
            self._abandoned.append(attempt)
        else:
            self._reserved[reserved_for] = attempt
            if len(self._reserved) > _RESERVED_MAX:
                self._abandoned.append(self._reserved.pop(next(iter(self._reserved))))

    def header(self, attempt: AttemptId) -> str:
        return f"{self._epoch}-{attempt.id}-{attempt.number}"

    def begin(self, attempt: AttemptId) -> str:
        """Return the header for the next attempt, which counts as abandoned until `end` knows its outcome."""
        header = self.header(attempt)
        attempt.number += 1
        return header

    def end(
        self, attempt: AttemptId, outcome: Response | Refused | AttemptFailure, url: str
    ) -> Response | Refused | AttemptFailure:
        """Record the outcome of an attempt, and return it. A refusal of only the header becomes a failure."""
        is_in_doubt = isinstance(outcome, AttemptFailure) and outcome.maybe_applied
        if not is_in_doubt:
            attempt.number -= 1

        if isinstance(outcome, Refused) and self.renew_if_stale(attempt, outcome):
            reason = f"{url} keeps refusing the attempt id"
            return AttemptFailure(reason, maybe_applied=False, from_node=True, is_stale=True)
        return outcome

    def finish(self, attempt: AttemptId | None, refused: Refused | None = None) -> None:
        """Record that a node has decided the write. After a revocation, the number 0 of its id is invalid."""
        if attempt is None or not attempt.number:
            return
        has_revoked = refused is None or refused.status in _REVOKING_STATUSES
        if has_revoked:
            attempt.id = _new_id()
            attempt.number = 0

    def renew_if_stale(self, attempt: AttemptId, refused: Refused) -> bool:
        """Return whether the node has refused only the header. If so, correct it for the next attempt."""
        epoch = refused.fields.get("epoch")
        if not refused.type.endswith("/stale-attempt") or not isinstance(epoch, int):
            return False
        self._epoch = epoch
        # A copy of this process, such as a restored virtual machine, may have used the id.
        if attempt.number:
            attempt.number += 1
        else:
            attempt.id = _new_id()
        return True
