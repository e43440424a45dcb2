"""The worker: calls a program's handler functions with messages, then acks, retries or dead-letters each message.

Start with `worker.py` (`Worker` and its decorators). `run_loop.py` consumes the queues, `job_attempt.py` runs one job
up to its settlement, and `handler_function.py` adds `enqueue` to a decorated function. Synchronous handlers run in
`threads/`, or in the child processes of `processes/`. `arguments/` converts a message for its handler, `failures/`
decides on failed jobs, and `bulk/` has the handlers that take a list of messages.
"""
