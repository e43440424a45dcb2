"""Context variables that say which handler call is running in the current task or thread."""

from contextvars import ContextVar

from raftq.client.consuming.delivery import Delivery

current_delivery: ContextVar[Delivery | None] = ContextVar("raftq_delivery", default=None)
#: True during the call of a bulk handler. Such a call has many messages, so `current_delivery` is None.
in_bulk_call: ContextVar[bool] = ContextVar("raftq_in_bulk_call", default=False)
#: The first delivery of that call, by which a worker finds the call's threads.
first_of_bulk_call: ContextVar[Delivery] = ContextVar("raftq_first_of_bulk_call")
