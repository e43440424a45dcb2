"""`UnsentMessage`: what a handler's `enqueue` returns in a Django transaction."""

from __future__ import annotations

from typing import NoReturn

from raftq.client.worker.delivery import CompletedAwaitable


class UnsentMessage:
    """Replaces the `EnqueuedMessage` of a message that waits in the outbox. Only the cluster knows its id."""

    def _refuse(self, _field: str = "") -> NoReturn:
        raise RuntimeError(
            "the message has no id, since it was enqueued in a transaction. Enqueue it in transaction.on_commit(). To "
            "send it at once, even if a rollback follows, write @worker.handler(..., outbox=False)"
        )

    id = duplicate = property(_refuse)
    __getitem__ = _refuse

    def __repr__(self) -> str:
        return "<message in the outbox>"


class UnsentNow(UnsentMessage, CompletedAwaitable):
    """The result of an async handler's `enqueue` in plain code. Like `EnqueuedNow`, it can still be awaited."""

    def _await_result(self) -> UnsentMessage:
        return UnsentMessage()
