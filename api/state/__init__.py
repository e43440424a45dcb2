"""The in-memory state that a node keeps for its clients. None of it is replicated.

Start with `admission.py` (admission control) and `long_poll_waiters.py` (waking long polls). `incremental_scans.py` and
`loop_throttle.py` keep long work from blocking the event loop. `completion_waiters.py` wakes the requests that wait for
a result.
"""
