"""Bulk handlers: functions that take a list of messages, so that one call serves many jobs.

Start with `splitting.py`, which decides what to call after a failure. `queue_run.py` collects the lists and works
through them, and `handler.py` makes one call. `signature.py` maps messages to arguments and the return value to
results. `function_types.py` describes the decorated function to type checkers.
"""
