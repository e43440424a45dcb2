"""Runs a worker's handlers in child processes: `Worker(processes=...)`.

Start with `pool.py`, the worker's side. `child.py` is the main program of each child, `messages.py` is the protocol
between the two, and `worker_import.py` lets a child find the worker by importing the program again.
"""
