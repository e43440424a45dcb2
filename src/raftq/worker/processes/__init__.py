"""Runs a worker's handlers in child processes: `Worker(processes=...)`.

Start with `pool.py`, which starts and replaces the processes. `child_process.py` is the worker's handle of one process,
and `child.py` is that process's main program. They communicate through `messages.py` and `shared_state.py`.
`remote_errors.py` carries exceptions between them. `worker_import.py` lets a child find the worker by importing the
program again.
"""
