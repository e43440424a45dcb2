"""The worker: calls a program's handler functions with messages, then acks, retries or dead-letters each message.

Start with `worker.py` (`Worker` and its decorators) and `options.py`. Each folder imports only folders below it:

- `running/` consumes the queues.
- `declaring/` holds what the decorators have registered.
- `bulk/` has the handlers that take a list of messages, and `tasks/` those that take the arguments of a call.
- `enqueuing/` gives a decorated function its `enqueue`, and `jobs/` runs one job up to its settlement.
- `failures/` decides on failed jobs.
- `processes/` runs synchronous handlers in child processes.
- `arguments/` converts a message for its handler, and `calls/` has what surrounds each call.
- `threads/` runs synchronous handlers in threads.
"""
