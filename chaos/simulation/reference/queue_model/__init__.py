"""The reference model: a simple, slow implementation of the queues, with which tests and the simulator compare the
state machine.

It has one object for each message and one list for each lease (see `queue_state`), stores nothing twice, and computes
every result by a scan. It has no tables, blocks, log entries or restarts, so it cannot share a bug in these with the
state machine. From `queues/` it uses the formats and the fixed limits, but no logic. Machine versions matter little
here: they differ in how tables are stored and in which commands are refused.

Start with `model`, which dispatches commands, and `model_state`, which holds the state. Each other module implements
one feature, and names the files of `queues/` that have the same behaviour. To add a command, write its function in the
module of its feature, and call it from `Model.dispatch` or `Model.apply_to_queue`.

The model's refusals have only a reason, so pass real replies through `strip_details` before comparing.
"""

from raftq.chaos.simulation.reference.queue_model.model import Model
from raftq.chaos.simulation.reference.queue_model.refusals import strip_details, strip_failure_details

__all__ = ["Model", "strip_details", "strip_failure_details"]
